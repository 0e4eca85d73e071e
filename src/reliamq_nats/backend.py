"""The NATS backend, which can check a message against the server's size limit without I/O."""

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from reliamq.logkit import JoiningLogBackend, Log, Refused
from reliamq.logkit.publisher import ESCAPED_BYTES, RESERVE_BYTES
from reliamq.spi import Foreign, Message, Rejection, RejectionReason
from reliamq_nats.external_codec import checked_headers

DEFAULT_MAX_PAYLOAD = 1_048_576


class NatsBackend(JoiningLogBackend):
    """See `reliamq.spi.KnowsLimits`."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._last_connected: list[Log] = []  # a list, so that the copies made by with_foreign share it

    @asynccontextmanager
    async def _log(self) -> AsyncIterator[Log]:
        async with super()._log() as log:
            self._last_connected[:] = [log]
            yield log

    def check_limits(self, message: Message, *, max_message_bytes: int, foreign: Foreign | None) -> Rejection | None:
        """Check a message against `max_payload`: the server's if this process has connected, or else the default."""
        if self._last_connected:
            max_payload = self._last_connected[0].largest
            advice = "send less, or raise max_payload on the servers"
        elif max_message_bytes <= DEFAULT_MAX_PAYLOAD:
            max_payload = DEFAULT_MAX_PAYLOAD
            advice = "send less, or raise max_payload on the servers and max_message_bytes on the topic"
        else:  # the topic's limit implies a server with a larger max_payload, whose value is unknown
            max_payload = sys.maxsize
            advice = ""

        if foreign is not None:
            checked = checked_headers(message, max_payload, plain=foreign.plain)
            return Rejection(message.id, checked.reason, str(checked)) if isinstance(checked, Refused) else None

        room = max_payload - RESERVE_BYTES - (ESCAPED_BYTES - 1) * (message.size - len(message.body))
        if message.size <= room:
            return None

        detail = (
            f"it has {message.size} bytes, and NATS with a max_payload of {max_payload} allows {max(0, room)} "
            f"with this key and these headers; {advice}"
        )
        return Rejection(message.id, RejectionReason.TOO_LARGE, detail)
