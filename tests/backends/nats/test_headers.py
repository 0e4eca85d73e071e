"""The optimized header encoder and parser give the same results as those of nats-py."""

from __future__ import annotations

import asyncio
from enum import Enum

from hypothesis import example, given, strategies as st
from nats.aio.client import Client
from nats.errors import BadHeaderError

from reliamq_nats.private import PatchedClient

PIECES = ["a", "ce-id", ":", ": ", " ", "\t", "\r", "\n", "\r\n", "%", "é", "\x85"]
TRICKY = st.lists(st.sampled_from(PIECES)).map("".join)
Priority = Enum("Priority", {"HIGH": "high"}, type=str)  # it is text, but formats as its name
NAMES = st.sampled_from(["ce-id", "ce-type", "a%20b"])
TEXTS = st.sampled_from(["a:b", Priority.HIGH])
HEADERS = st.dictionaries(NAMES | TRICKY, TEXTS | TRICKY, max_size=4)


def written(kind: type[Client], headers: dict[str, str] | None) -> list[bytes] | str:
    client = kind()
    try:
        asyncio.run(client._send_publish("subject", "inbox", b"body", 4, headers))
    except BadHeaderError:
        return "refused"
    return client._pending


@example({"priority": Priority.HIGH})
@given(st.none() | HEADERS)
def test_headers_are_written_as_the_client_writes_them(headers: dict[str, str] | None) -> None:
    assert written(PatchedClient, headers) == written(Client, headers)


@given(HEADERS, st.sampled_from(["\r\n", "", "\r\n\r\n"]))
def test_headers_are_read_as_the_client_reads_them(headers: dict[str, str], end: str) -> None:
    raw = ("".join(f"{name}: {text}\r\n" for name, text in headers.items()) + end).encode()

    assert PatchedClient._parse_header_lines(raw) == Client._parse_header_lines(raw)
