"""A log that is trimmed keeps the records that a group has not finished, however old they are (C9)."""

from contextlib import aclosing

import anyio
import pytest

from reliamq.backends import open_backend
from reliamq.logkit import Record, Refused

pytestmark = pytest.mark.anyio
LOG_BASED = [pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in ("nats", "postgresql")]


async def append(log, body):
    """Return the position of a new record. A new replicated stream refuses records until it has elected a leader."""
    with anyio.fail_after(60):
        while True:
            (result,) = await log.append("orders", [Record(0, None, {}, body)])
            if not isinstance(result, Refused):
                assert isinstance(result, int)
                return result

            await anyio.sleep(0.1)


@pytest.mark.parametrize("broker", LOG_BASED, indirect=True)
async def test_expired_records_after_the_finished_position_are_kept(broker):
    async with aclosing(open_backend(broker.url_with()).make_log()) as log:
        await log.create(["orders"])
        finished = await append(log, b"finished")
        await append(log, b"pending")
        extent = await log.measure("orders", 0, 0)

        await log.trim("orders", 0, finished, extent.now + 60)

        assert [record.body for record in await log.read("orders", 0, 0)] == [b"pending"]
