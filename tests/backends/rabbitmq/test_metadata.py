"""The metadata of a virtual host, beyond the conformance suite (S8)."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import suppress

import anyio
import pytest

from reliamq.runtime.tasks import background_tasks
from reliamq.spi import BrokerUnavailable, MetadataEntry
from reliamq_rabbitmq.catalog import metadata as module
from reliamq_rabbitmq.catalog.names import METADATA
from reliamq_rabbitmq.wire.channel import Received
from tests.backends.rabbitmq.conftest import delete_queue, describe_queue
from tests.backends.rabbitmq.test_groups import backend_for
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.xdist_group("rabbitmq")]

FREEZING_READER = """
import asyncio, os, signal, sys
from reliamq.backends import open_backend
from reliamq_rabbitmq.catalog.metadata import _Session

async def freeze(session):
    print("holding", flush=True)
    os.kill(os.getpid(), signal.SIGSTOP)

async def main():
    async with open_backend(sys.argv[1]).metadata() as metadata:
        await metadata.read()

_Session.compact = freeze
asyncio.run(main())
"""


async def write(rabbitmq: RabbitmqCluster, name: str, value: bytes) -> None:
    async with backend_for(rabbitmq).metadata() as metadata:
        assert await metadata.write(name, value, revision=0)
    rabbitmq.synchronize()


async def read_values(rabbitmq: RabbitmqCluster) -> dict[str, bytes]:
    async with backend_for(rabbitmq).metadata() as metadata:
        return {name: entry.value for name, entry in (await metadata.read()).items()}


async def test_polling_creates_nothing_and_causes_one_channel_error(
    rabbitmq: RabbitmqCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    sessions: list[object] = []
    open_session = module._Session.open
    monkeypatch.setattr(module._Session, "open", lambda session: sessions.append(session) or open_session(session))

    async with backend_for(rabbitmq).metadata() as metadata:
        for _ in range(5):
            assert await metadata.read() == {}
        assert len(sessions) == 1
        assert rabbitmq.call(f"queues/{rabbitmq.virtual_host}") == []

        await write(rabbitmq, "a", b"1")
        assert (await metadata.read()).keys() == {"a"}

        await delete_queue(rabbitmq, METADATA)
        assert await metadata.read() == {}
        assert await metadata.write("b", b"2", revision=0)


async def test_concurrent_readers_on_all_nodes_leave_one_record_and_renew_it(
    rabbitmq: RabbitmqCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await write(rabbitmq, "a", b"1")
    versions: list[int] = []
    compact = module._Session.compact

    async def compact_and_record(session: module._Session) -> None:
        await compact(session)
        versions.append(session.current.version)

    async def poll(node: int) -> None:
        async with backend_for(rabbitmq, rabbitmq.amqp_url(node)).metadata() as metadata:
            for _ in range(10):
                assert await metadata.read() == {"a": MetadataEntry(b"1", 1)}

    monkeypatch.setattr(module, "REWRITE_SECONDS", 0)
    monkeypatch.setattr(module._Session, "compact", compact_and_record)
    await asyncio.gather(*map(poll, 3 * list(range(rabbitmq.size))))

    assert sorted(versions) == list(range(2, len(versions) + 2))
    await eventually(lambda: describe_queue(rabbitmq, METADATA).get("messages") == 1)


@pytest.mark.parametrize("late_write_is_first", [True, False])
async def test_the_order_of_the_queue_decides_between_a_write_and_a_late_one(
    rabbitmq: RabbitmqCluster, monkeypatch: pytest.MonkeyPatch, late_write_is_first: bool
) -> None:
    await write(rabbitmq, "a", b"1")
    late = [module._Snapshot(2, {"a": MetadataEntry(b"late", 2)}).encode()]
    round_trip = module._Session._round_trip

    async def with_late_write(session: module._Session, body: bytes) -> Received:
        if body and late and late_write_is_first:
            await session._publish(late.pop())
        record = await round_trip(session, body)
        if body and late:
            await session._publish(late.pop())
        return record

    monkeypatch.setattr(module._Session, "_round_trip", with_late_write)
    async with backend_for(rabbitmq).metadata() as metadata:
        assert await metadata.write("a", b"own", revision=1) is not late_write_is_first

    for _ in range(2):
        assert await read_values(rabbitmq) == {"a": b"late" if late_write_is_first else b"own"}


async def test_waiting_readers_get_a_reply_that_reflects_every_completed_write(
    rabbitmq: RabbitmqCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await write(rabbitmq, "a", b"0")
    sessions: list[module._Session] = []
    open_session = module._Session.open
    written = 0

    async def open_slowly(session: module._Session) -> None:
        await open_session(session)
        sessions.append(session)
        await anyio.sleep(0.1 * session.is_active)

    async def poll(node: int) -> None:
        async with backend_for(rabbitmq, rabbitmq.amqp_url(node)).metadata() as metadata:
            while (completed := written) < 5:
                assert int((await metadata.read())["a"].value) >= completed

    monkeypatch.setattr(module._Session, "open", open_slowly)
    async with anyio.create_task_group() as tasks, backend_for(rabbitmq).metadata() as metadata:
        for node in 2 * list(range(rabbitmq.size)):
            tasks.start_soon(poll, node)
        while written < 5:
            assert await metadata.write("a", b"%d" % (written + 1), revision=written + 1)
            written += 1

    assert not all(session.is_active for session in sessions)


async def test_the_losers_of_a_race_do_not_all_wait_for_a_turn(
    rabbitmq: RabbitmqCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a slow broker, all processes of a service try to write its heartbeat."""
    await write(rabbitmq, "a", b"0")
    writers = 6
    turns: list[module._Session] = []
    compact = module._Session.compact

    async def compact_once_all_wait(session: module._Session) -> None:
        turns.append(session)
        await eventually(lambda: len(turns) > 1 or len(session._requests) >= writers - 1)
        await compact(session)

    async def overwrite() -> bool:
        async with backend_for(rabbitmq).metadata() as metadata:
            return await metadata.write("a", b"1", revision=1)

    monkeypatch.setattr(module._Session, "compact", compact_once_all_wait)
    assert sum(await asyncio.gather(*(overwrite() for _ in range(writers)))) == 1
    assert len(turns) < writers


@pytest.mark.parametrize("is_stuck", [False, True], ids=["slow", "stuck"])
async def test_a_reader_waits_several_request_timeouts_for_another_process(
    rabbitmq: RabbitmqCluster, monkeypatch: pytest.MonkeyPatch, is_stuck: bool
) -> None:
    await write(rabbitmq, "a", b"1")
    compact = module._Session.compact
    is_held = anyio.Event()

    async def compact_late(session: module._Session) -> None:
        if not is_held.is_set():
            is_held.set()
            await eventually(lambda: not is_stuck and len(session._requests) >= 3)
        await compact(session)

    monkeypatch.setattr(module._Session, "compact", compact_late)
    impatient = backend_for(rabbitmq, f"{rabbitmq.url}?request_timeout_seconds=2")

    async with background_tasks(read_values(rabbitmq)), impatient.metadata() as metadata:
        await is_held.wait()
        if is_stuck:
            with pytest.raises(BrokerUnavailable, match="did not respond in time"):
                await metadata.read()
        else:
            assert (await metadata.read())["a"].value == b"1"


async def test_a_frozen_reader_does_not_block_the_others_for_good(rabbitmq: RabbitmqCluster) -> None:
    await write(rabbitmq, "a", b"1")
    command = [sys.executable, "-c", FREEZING_READER, f"{rabbitmq.url}?heartbeat_seconds=600"]

    async with await anyio.open_process(command, stdout=subprocess.PIPE) as process:
        try:
            assert b"holding" in await process.stdout.receive()
            assert await read_values(rabbitmq) == {"a": b"1"}
        finally:
            process.kill()


async def test_the_metadata_survives_the_loss_of_its_leader(
    rabbitmq: RabbitmqCluster, breakable_rabbitmq: RabbitmqCluster
) -> None:
    await write(rabbitmq, "a", b"1")
    leader = describe_queue(rabbitmq, METADATA)["node"]
    (node,) = [node for node in rabbitmq.nodes if node.environment["RABBITMQ_NODENAME"] == leader]
    node.kill()

    async def is_read_unchanged() -> bool:
        with suppress(BrokerUnavailable):
            assert await read_values(rabbitmq) == {"a": b"1"}
            return True
        return False

    await eventually(is_read_unchanged)


async def test_a_process_that_has_missed_the_queue_consumes_it_only_once_it_is_running(
    rabbitmq: RabbitmqCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """RabbitMQ closes a connection that consumes from a queue while another process is still creating it."""
    with rabbitmq.isolated() as empty:
        assert await read_values(empty) == {}

        with monkeypatch.context() as patches:
            patches.setattr(module._Session, "open", lambda _: pytest.fail("it consumes without a probe"))
            assert await read_values(empty) == {}

        await write(empty, "name", b"value")
        assert await read_values(empty) == {"name": b"value"}
