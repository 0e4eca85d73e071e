"""Contains every use of the private API of nats-py, so that an upgrade of the client is checked in one place."""

import inspect
import logging
import re
from functools import lru_cache
from typing import Any

from nats.aio.client import Client

logger = logging.getLogger("reliamq.nats")

_are_clean = re.compile(r"(?:[A-Za-z0-9%_.~-]+: [!-~]*\r\n)+").fullmatch
"""Matches header lines that the client would not modify, such as reliamq's own."""


class PatchedClient(Client):
    """The nats-py client, with fixes for payload limits, closing and subjects. They need a tested version."""

    async def _process_info(self, info: dict[str, Any], initial_connection: bool = False) -> None:
        # The limit of an account or a user arrives in a second INFO, after authentication, which the client ignores
        if info.get("max_payload", 0) > 0:
            self._max_payload = info["max_payload"]
        await super()._process_info(info, initial_connection)

    async def _close(self, status: int, do_cbs: bool = True) -> None:
        # The client would first flush its buffer. On a broken connection that raises or hangs, which leaks its tasks
        # and its socket, and never fails the pending requests. Requests without a reply are in doubt.
        self._pending = []
        self._pending_data_size = 0
        await super()._close(status, do_cbs)

    async def parse_headers(self, block: bytes) -> dict[str, str] | None:
        """Parse the headers of a stored message exactly as those of a delivered one."""
        return await self._process_headers(block)

    def _build_message(self, sid: int, subject: bytes, *rest: Any) -> Any:
        # External publishers may use subjects that are not valid UTF-8, which would stop the client's read loop
        return super()._build_message(sid, subject.decode(errors="backslashreplace").encode(), *rest)


class FastClient(PatchedClient):
    """Adds fast paths for headers, which no guarantee needs."""

    @staticmethod
    def _parse_header_lines(raw: bytes) -> dict[str, str]:
        # The client validates every character of every name, which takes a tenth of the time of consuming
        lines = raw.decode("latin-1").removesuffix("\r\n")
        if not _are_clean(lines):
            is_status = b"Nats-Pending-Bytes" in raw  # every expired pull of a quiet partition ends with the same one
            return dict(_parse_repeated(raw)) if is_status else Client._parse_header_lines(raw)

        parts = lines.replace(": ", "\r\n").split("\r\n")
        return dict(zip(parts[:-1:2], parts[1::2], strict=True))

    async def _send_publish(
        self, subject: str, reply: str, payload: bytes, payload_size: int, headers: dict[str, Any] | None
    ) -> None:
        # The client validates and strips each header separately, which takes a fifth of the time of publishing
        lines = "\r\n".join(map(": ".join, headers.items())) + "\r\n" if headers else ""
        if not headers or not subject or not _are_clean(lines) or lines.count("\n") != len(headers):
            await super()._send_publish(subject, reply, payload, payload_size, headers)
            return

        block = f"NATS/1.0\r\n{lines}\r\n"
        head = f"HPUB {subject} {reply} {len(block)} {len(block) + payload_size}\r\n{block}"
        await self._send_command(b"".join((head.encode(), payload, b"\r\n")))
        if self._flush_queue is not None and self._flush_queue.empty():
            await self._flush_pending()


@lru_cache(maxsize=8)
def _parse_repeated(raw: bytes) -> dict[str, str]:
    return Client._parse_header_lines(raw)


async def create_client() -> PatchedClient:
    """Return a client with the fast paths if they still match the methods that they replace, and otherwise without."""
    try:
        if await _sample(FastClient()) == await _sample(PatchedClient()):
            return FastClient()
        reason = "it handles headers differently"
    except Exception as error:  # a changed private method may raise anything
        reason = repr(error)

    logger.debug("the fast paths for headers do not fit this version of nats-py, and are off: %s", reason)
    return PatchedClient()


async def _sample(client: Client) -> tuple[object, ...]:
    """Return the parameters of the replaced methods, and their results for one message. Nothing is sent."""
    await client._send_publish("subject", "inbox", b"body", 4, {"ce-id": "1", "Name": "a:b"})
    return (
        [list(inspect.signature(method).parameters) for method in (client._send_publish, client._parse_header_lines)],
        b"".join(client._pending),
        client._parse_header_lines(b"ce-id: 1\r\nName: a:b\r\n\r\n"),
    )
