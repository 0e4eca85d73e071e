"""Stores the broker's identity, a random value, in a note (S6)."""

import logging
import uuid

from reliamq.logkit.codec import pack, place_of, unpack_values
from reliamq.logkit.contract import Log, Note
from reliamq.runtime.retrying import retry
from reliamq.spi import BrokerUnavailable

logger = logging.getLogger("reliamq.logkit")

PLACE = place_of("identity", "broker")
CREATION_SECONDS = 15.0
"""Storage that another process is creating may leave requests unanswered until it has a leader."""


async def read_identity(log: Log) -> str:
    """See `reliamq.spi.KnowsIdentity.read_identity`."""
    while not (notes := await log.notes(PLACE, 1)):
        await retry(
            lambda: _store_if_absent(log),
            when=lambda error: isinstance(error, BrokerUnavailable),
            on_retry=lambda error: logger.info("cannot store the broker's identity; retrying: %s", error),
            max_wait=CREATION_SECONDS,
        )

    return str(unpack_values(notes[0])["value"])


async def _store_if_absent(log: Log) -> None:
    await log.create([])
    await log.write([Note(PLACE, pack({"value": str(uuid.uuid4())}), 0)])
