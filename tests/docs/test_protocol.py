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
# The ports in the transcripts, which the sandbox maps to free ones.
ACTIVE_PORT = 7420
STANDBY_PORT = 7421


def start_cluster(sandbox):
    """Start two nodes, and return the active one once the other is its standby."""
    peers = f"--cluster-mode priority --peers 127.0.0.1:{ACTIVE_PORT},127.0.0.1:{STANDBY_PORT}"
    active = sandbox.serve(f"{peers} --node 127.0.0.1:{ACTIVE_PORT}")
    sandbox.serve(f"{peers} --node 127.0.0.1:{STANDBY_PORT} --data-dir standby")
    connection = sandbox.connect(ACTIVE_PORT)

    def status():
        connection.write(b"S\n")
        return connection.readline().decode()

    wait_until(status, "role=active .* standbys=127")  # The start of the standby's address.
    return active


def reply_pattern(text):
    """Turn a documented reply into a regular expression, with a group for each token.

    An ellipsis stands for the rest of a word, or at the end for the rest of the line.
    """
    pattern = TOKEN.sub(r"(\\d+)", re.escape(text))
    pattern = re.sub("…$", ".+", pattern)
    return pattern.replace("…", r"\S+") + "\n"


def expect_reply(connection, text, tokens):
    """Read the reply that `text` documents, and record the tokens that it is the first to have."""
    reply = connection.readline().decode() or "(closed)\n"
    match = re.fullmatch(reply_pattern(text), reply)
    assert match, f"expected {text!r}, received {reply!r}"

    for documented, issued in zip(TOKEN.findall(text), match.groups(), strict=True):
        if documented not in tokens:
            tokens[documented] = issued
        assert tokens[documented] == issued, text


def send_request(connection, text, tokens):
    """Send the request that `text` documents, with the tokens that the server has issued."""
    request = TOKEN.sub(lambda token: tokens[token[0]], text)
    connection.write(f"{request}\n".encode())


@pytest.mark.parametrize("block", TRANSCRIPTS, ids=lambda block: block.location)
def test_server_replies_as_in_the_transcript(sandbox, block):
    if block.directive == "secret":
        sandbox.env["FAIRLOCK_SECRET"] = block.argument
    is_cluster = block.directive == "cluster"
    active = start_cluster(sandbox) if is_cluster else sandbox.serve()
    connections = {
        "a": sandbox.connect(ACTIVE_PORT),
        "b": sandbox.connect(STANDBY_PORT if is_cluster else ACTIVE_PORT),
    }

    tokens = {}  # Maps each documented token to the one that the server issued.
    for line in sandbox.map_ports(block.code).splitlines():
        if line == "(the active node shuts down)":
            active.terminate()
            continue

        # `a> text` is a request on connection a, and `a< text` is a reply.
        name, direction, text = re.fullmatch(r"(\w)([<>]) (.+)", line).groups()
        connection = connections[name]
        if direction == "<":
            expect_reply(connection, text, tokens)
        elif text == "(closed)":
            connection.close()
        else:
            send_request(connection, text, tokens)

    # The issued tokens are distinct, and in the same order as the documented ones.
    issued = [int(tokens[documented]) for documented in sorted(tokens)]
    assert issued == sorted(set(issued))

    # The documented tokens are realistic: a double represents each exactly (Fencing tokens 1).
    assert all(float(documented) == int(documented) for documented in tokens)
