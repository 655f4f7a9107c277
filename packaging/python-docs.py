"""Runs pdoc. Members that a class inherits from a private base class are documented as its own."""

import pdoc.__main__
import pdoc.doc

import fairlock


def own_members(cls):
    def is_own(member):
        module, name = member.taken_from
        base = name.partition(".")[0]
        return module.startswith("fairlock") and (base == cls.name or base not in fairlock.__all__)

    return list(filter(is_own, cls.members.values()))


pdoc.doc.Class.own_members = property(own_members)
pdoc.__main__.cli()
