"""Replays each transcript of docs/protocol.md against a new server.

A transcript has two connections, `a` and `b`. A comment on the line before it changes the setup:

    <!-- test: secret TEXT -->   the server requires this secret
    <!-- test: cluster -->       `a` connects to the active node of a cluster, and `b` to a standby
"""

import re

import pytest

from conftest import blocks, wait_until

TRANSCRIPTS = [block for block in blocks("docs/protocol.md") if block.language == "transcript"]
# The documented tokens have 18 digits, unlike any other number in a transcript.
TOKEN = re.compile(r"\b\d{18}\b")


def start_cluster(sandbox):
    """Start two nodes, and return the active one once the other is its standby."""
    peers = "--peers 127.0.0.1:7420,127.0.0.1:7421"
    active = sandbox.serve(f"{peers} --node 127.0.0.1:7420")
    sandbox.serve(f"{peers} --node 127.0.0.1:7421 --data-dir standby")
    connection = sandbox.connect(7420)

    def status():
        connection.write(b"S\n")
        return connection.readline().decode()

    wait_until(status, "role=active .* standbys=127")
    return active


def reply_pattern(text):
    """Turn a documented reply into a regular expression, with a group for each token.

    An ellipsis stands for the rest of a word, or at the end for the rest of the line.
    """
    pattern = TOKEN.sub(r"(\\d+)", re.escape(text))
    return re.sub("…$", ".+", pattern).replace("…", r"\S+") + "\n"


@pytest.mark.parametrize("block", TRANSCRIPTS, ids=lambda block: block.location)
def test_transcript(sandbox, block):
    if block.directive == "secret":
        sandbox.env["FAIRLOCK_SECRET"] = block.argument
    cluster = block.directive == "cluster"
    active = start_cluster(sandbox) if cluster else sandbox.serve()
    connections = {"a": sandbox.connect(7420), "b": sandbox.connect(7421 if cluster else 7420)}
    tokens = {}  # Maps each documented token to the one that the server issued.

    for line in sandbox.map_ports(block.code).splitlines():
        if line == "(the active node shuts down)":
            active.terminate()
            continue

        # `a> text` is a request on connection a, and `a< text` is a reply.
        name, direction, text = re.fullmatch(r"(\w)([<>]) (.+)", line).groups()
        connection = connections[name]
        if direction == "<":
            reply = connection.readline().decode() or "(closed)\n"
            match = re.fullmatch(reply_pattern(text), reply)
            assert match, f"expected {line!r}, received {reply!r}"
            for documented, issued in zip(TOKEN.findall(text), match.groups(), strict=True):
                assert tokens.setdefault(documented, issued) == issued, line
        elif text == "(closed)":
            connection.close()
        else:
            connection.write(TOKEN.sub(lambda token: tokens[token[0]], text).encode() + b"\n")

    # The issued tokens are distinct, and in the same order as the documented ones.
    issued = [int(tokens[documented]) for documented in sorted(tokens)]
    assert issued == sorted(set(issued))

    # A server issues only tokens that a double represents exactly (Fencing tokens 1).
    assert all(float(documented) == int(documented) for documented in tokens)
