"""The quick ways to write and read the headers of NATS give what the client's own ways give."""

from __future__ import annotations

import asyncio

from hypothesis import given, strategies as st
from nats.aio.client import Client
from nats.errors import BadHeaderError

from reliamq_nats.private import OwnClient

TRICKY = st.lists(st.sampled_from(["a", "ce-id", ":", ": ", " ", "\t", "\r", "\n", "\r\n", "%", "é", "\x85"])).map(
    "".join
)
HEADERS = st.dictionaries(st.sampled_from(["ce-id", "ce-type", "a%20b"]) | TRICKY, st.just("a:b") | TRICKY, max_size=4)


def written(kind: type[Client], headers: dict[str, str] | None) -> list[bytes] | str:
    client = kind()
    try:
        asyncio.run(client._send_publish("subject", "inbox", b"body", 4, headers))
    except BadHeaderError:
        return "refused"
    return client._pending


@given(st.none() | HEADERS)
def test_headers_are_written_as_the_client_writes_them(headers: dict[str, str] | None) -> None:
    assert written(OwnClient, headers) == written(Client, headers)


@given(HEADERS, st.sampled_from(["\r\n", "", "\r\n\r\n"]))
def test_headers_are_read_as_the_client_reads_them(headers: dict[str, str], end: str) -> None:
    raw = ("".join(f"{name}: {text}\r\n" for name, text in headers.items()) + end).encode()

    assert OwnClient._parse_header_lines(raw) == Client._parse_header_lines(raw)
