"""Check that the messages quoted in docs/logs.md exist in the sources."""

import re

from conftest import ROOT


def test_quoted_messages_exist():
    page = (ROOT / "docs/logs.md").read_text()
    cells = re.findall(r"^\| (`.*?) \|", page, re.M)
    messages = [message for cell in cells for message in re.findall(r"`([^`]+)`", cell)]
    assert len(messages) > 15, "the tables were not parsed"

    trees = ["core/src", "core/raft/src", "core/engine/src", "core/session/src", "server/src"]
    paths = [path for tree in trees for path in (ROOT / tree).rglob("*.rs")]
    source = "\n".join(path.read_text() for path in paths)
    # Drop comments and join string continuation lines.
    source = re.sub(r"^ *//.*|\\\n\s*", "", source, flags=re.M)
    parts = [part.strip() for message in messages for part in message.split("…")]
    assert [part for part in parts if part not in source] == []
