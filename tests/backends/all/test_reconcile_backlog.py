"""Each broker lists the messages that a group may still receive, because reconciliation reports all others as lost."""

from dataclasses import replace
from datetime import timedelta

import anyio
import pytest

from reliamq.backends import open_backend
from reliamq.brokers import brokers_of
from reliamq.brokers.backlog import Backlog, BacklogReader, UnknownBacklog
from reliamq.parts import pending
from reliamq.parts.shares import LONG
from reliamq.spi import Ack, Foreign, GroupStatus, Retry
from reliamq.testing.harness import Stage, for_group
from tests.support.brokers import ON, broker_params
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

HOUR = timedelta(hours=1)


@pytest.fixture(params=["embedded", *broker_params(*ON)])
def stage(request, tmp_path):
    if request.param == "embedded":
        return Stage(lambda: open_backend(f"embedded:///{tmp_path}/broker.db"))

    broker = ON[request.param](request.getfixturevalue(request.param))

    broker = broker.with_long_timeouts()
    return Stage(lambda: open_backend(broker.url_with(partitions=2)))


async def read(stage, group="g", *, backend=None, specs=None):
    specs = [stage.spec(group)] if specs is None else specs
    reader = BacklogReader(brokers_of(backend or stage.backend), specs)
    return (await reader.read([(stage.topic, group)]))[stage.topic, group]


async def wait_for_backlog(stage, condition, group="g"):
    """Poll, because a broker may apply an acknowledgement later, and a consumer may be too busy to report."""
    backlogs = []

    async def is_satisfied():
        backlogs.append(await read(stage, group))
        return isinstance(backlogs[-1], Backlog) and condition(backlogs[-1])

    await eventually(is_satisfied, describe=lambda: backlogs[-1:])
    return backlogs[-1]


def may_deliver(backlog, message):
    return isinstance(backlog, UnknownBacklog) or not backlog.is_listed or message.id in backlog.pending_ids


def size_of(backlog):
    return len(backlog.pending_ids) + backlog.unlisted + backlog.unlisted_retries


def ids(*messages):
    return {message.id for message in messages}


async def test_the_backlog_has_exactly_the_unfinished_messages(stage):
    is_listed = stage.backend.name != "rabbitmq"  # which counts ready messages and long retries
    messages = [stage.message(b"x" * size, key=str(size).encode()) for size in (1, 2, 40, 300, 70_000)]
    blocked, finished, running, *postponed = messages
    replayed = for_group(stage.message(), "other")
    await stage.declare("g", "other")
    await stage.publish(*messages, replayed)

    assert not (await read(stage, "undeclared")).is_declared
    unread = await wait_for_backlog(stage, lambda backlog: size_of(backlog) >= len(messages))
    assert all(may_deliver(unread, message) for message in messages)
    assert unread.pending_ids == (ids(*messages) if is_listed else set())

    async with stage.member() as consumer:
        taken = {delivery.message.id: delivery for delivery in await consumer.take(len(messages))}
        await consumer.settle(Retry(taken[blocked.id], HOUR), Ack(taken[finished.id]))
        held = await wait_for_backlog(stage, lambda backlog: backlog.pending_ids == ids(blocked, running, *postponed))
        assert held.retrying_ids == ids(blocked)
        assert held.unlisted == 0

        await consumer.settle(*(Retry(taken[message.id], HOUR, keep_order=False) for message in postponed))
        await consumer.settle(Ack(taken[running.id]))
        retrying = ids(blocked, *postponed) if is_listed else ids(blocked)
        waiting = await wait_for_backlog(stage, lambda backlog: backlog.pending_ids == retrying)
        assert waiting.retrying_ids == retrying
        assert all(may_deliver(waiting, message) for message in (blocked, *postponed))

    stopped = await wait_for_backlog(stage, lambda backlog: size_of(backlog) > 0)
    assert all(may_deliver(stopped, message) for message in (blocked, *postponed))

    await stage.handle(len(messages) + 1, "other")
    drained = await wait_for_backlog(stage, lambda backlog: backlog.unlisted == 0 and not backlog.pending_ids, "other")
    assert drained.is_declared


@pytest.mark.full
@pytest.mark.parametrize(
    ("limit", "value"), [("MAX_LISTED_MESSAGES", 3), pytest.param("MAX_LISTED_BYTES", 0, marks=pytest.mark.soak)]
)
@pytest.mark.parametrize("stage", ["embedded", *broker_params("redis", "postgresql")], indirect=True)
async def test_any_message_may_be_in_a_backlog_that_is_too_long_to_list(stage, monkeypatch, limit, value):
    monkeypatch.setattr(pending, limit, value)
    await stage.declare()
    await stage.publish(*stage.numbered(5))

    backlog = await wait_for_backlog(stage, lambda backlog: size_of(backlog) > 0)

    assert backlog.unlisted


@pytest.mark.soak
async def test_a_long_retry_stays_in_the_backlog_until_it_is_redelivered(stage):
    message = stage.message(key=b"key")
    returned = anyio.Event()

    async def receive_again():
        await eventually(consumer.receive, LONG.total_seconds() + TIMEOUT_SECONDS)
        returned.set()

    async with stage.member_for(message) as consumer, anyio.create_task_group() as tasks:
        (delivery,) = await consumer.take(1)
        await consumer.settle(Retry(delivery, LONG + timedelta(seconds=1), keep_order=False))
        tasks.start_soon(receive_again)

        while not returned.is_set():
            assert may_deliver(await read(stage), message)
            await anyio.sleep(0.2)

    backlog = await wait_for_backlog(stage, lambda backlog: size_of(backlog) > 0)  # an old message in a new record
    assert may_deliver(backlog, message)


class ThirdPartyBackend:
    """Has only the required attributes of a backend."""

    def __init__(self, backend):
        self.name = "third-party"
        self.url = backend.url
        self.capabilities = backend.capabilities


class BackendWithStatus(ThirdPartyBackend):
    def __init__(self, backend, status):
        super().__init__(backend)
        self._status = status

    def status(self):
        return self

    async def __aenter__(self):
        return self

    async def __aexit__(self, *error):
        pass

    async def read(self, topics):
        return [self._status]


@pytest.fixture
def local(tmp_path):
    return Stage(lambda: open_backend(f"embedded:///{tmp_path}/broker.db"))


async def test_consumer_lag_proves_that_a_message_is_gone_only_if_it_is_exactly_zero(local):
    async def backlog_for(**fields):
        status = replace(GroupStatus(local.topic, "g", 0, None, 0, 0, ()), **fields)
        return await read(local, backend=BackendWithStatus(local.backend, status))

    assert not may_deliver(await backlog_for(), local.message())
    assert (await backlog_for(unfinished=1, oldest_seconds=0.1)).unlisted
    assert "only an estimate" in (await backlog_for(estimates=frozenset({"unfinished"}))).reason
    assert "does not report consumer lag" in (await read(local, backend=ThirdPartyBackend(local.backend))).reason


async def test_a_group_that_may_be_on_another_broker_is_not_reported_as_wiped(local):
    assert "does not know which broker" in (await read(local, specs=[])).reason
    assert (
        "is external" in (await read(local, specs=[local.spec(foreign=Foreign(read=lambda message: message))])).reason
    )
    assert "memory of another process" in (await read(local, backend=open_backend("memory://"))).reason


@pytest.mark.soak
@pytest.mark.xdist_group("rabbitmq")
async def test_a_queue_without_a_quorum_is_not_reported_as_empty(breakable_rabbitmq):
    url = f"{breakable_rabbitmq.url}?partitions=1&management_url={breakable_rabbitmq.management_urls[-1]}"
    stage = Stage(lambda: open_backend(url))
    message = stage.message()
    await stage.declare()
    await stage.publish(message)

    for node in breakable_rabbitmq.nodes[:-1]:
        node.kill()
    backlog = await read(stage)

    # If the surviving node leads the queue, it still counts the message
    assert "no quorum" in backlog.reason if isinstance(backlog, UnknownBacklog) else size_of(backlog) == 1
