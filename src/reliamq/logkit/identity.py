"""Stores the broker's identity, a random value, in a note (S6)."""

import uuid

from reliamq.logkit.codec import pack, place_of, unpack_values
from reliamq.logkit.contract import Log, Note

PLACE = place_of("identity", "broker")


async def read_identity(log: Log) -> str:
    """See `reliamq.spi.KnowsIdentity.read_identity`."""
    while not (notes := await log.notes(PLACE, 1)):
        await log.create([])
        await log.write([Note(PLACE, pack({"value": str(uuid.uuid4())}), 0)])

    return str(unpack_values(notes[0])["value"])
