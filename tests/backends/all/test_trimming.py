"""A log that is trimmed keeps the records that a group has not finished, however old they are (C9)."""

from contextlib import aclosing

import pytest

from reliamq.backends import open_backend
from reliamq.logkit import Record, Refused
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
LOG_BASED = [pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in ("nats", "postgresql")]


async def try_append(log, body):
    """Return a new record's position, or None. A new replicated stream refuses records until it has a leader."""
    (result,) = await log.append("orders", [Record(0, None, {}, body)])
    if isinstance(result, Refused):
        return None

    assert isinstance(result, int)
    return result


@pytest.mark.parametrize("broker", LOG_BASED, indirect=True)
async def test_expired_records_after_the_finished_position_are_kept(broker):
    async with aclosing(open_backend(broker.url_with()).make_log()) as log:
        await log.create(["orders"])
        finished = await eventually(lambda: try_append(log, b"finished"), 60)
        await eventually(lambda: try_append(log, b"pending"), 60)
        extent = await log.measure("orders", 0, 0)

        await log.trim("orders", 0, finished, extent.now + 60)

        assert [record.body for record in await log.read("orders", 0, 0)] == [b"pending"]
