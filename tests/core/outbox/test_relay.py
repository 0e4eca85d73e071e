"""The relay's guarantees: deletion after confirmation, order per key, parking, and surviving outages (O2–O5)."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

import anyio
import pytest
from sqlalchemy import func, insert, literal, select, text, update
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from reliamq import ConfigurationError
from reliamq.backends import open_backend
from reliamq.database import now_seconds, open_engine
from reliamq.database.safeguards.planner import INDEX_SCAN_SETTINGS
from reliamq.database.transaction_settings import set_local
from reliamq.outbox import OutboxMessage, Relay, SqlOutboxStore
from reliamq.outbox.table import OutboxLease, columns_of
from reliamq.outbox.topic_backoff import TopicBackoff
from reliamq.outbox.wakeup import was_woken
from reliamq.settings import DEFAULT_TABLES
from reliamq.spi import (
    BrokerUnavailable,
    Confirmation,
    Durability,
    GroupSpec,
    InDoubt,
    Message,
    NotPermitted,
    OutboxRow,
    Outcome,
    Rejection,
    RejectionReason,
    TopicSpec,
)
from tests.support.databases import MYSQL, asyncpg_in_full, servers_in_full
from tests.support.outbox import (
    Order,
    Recorder,
    add,
    analyze,
    drain,
    first_occurrences,
    relaying,
    wait_for_backlog,
)
from tests.support.statements import observing
from tests.support.tiers import soak
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
LEASE = timedelta(seconds=30)


def number_of(message: Message) -> int:
    return Order.model_validate_json(message.body).number


def rejection(message: Message, reason: RejectionReason = RejectionReason.INVALID) -> Rejection:
    return Rejection(message.id, reason, "injected by the test")


async def make_due(engine: AsyncEngine) -> None:
    """Make all retries due."""
    async with engine.begin() as connection:
        await connection.execute(update(OutboxMessage).values(available_at=0.0))


@pytest.mark.parametrize(
    ("argument", "value"),
    [("batch", 0), ("batch_bytes", -1), ("lease", timedelta(0)), ("poll", 0.05), ("name", "x" * 99)],
)
def test_an_invalid_argument_is_named_in_the_error(argument: str, value: Any) -> None:
    with pytest.raises(ConfigurationError, match=f"relay: {argument}"):
        Relay(SqlOutboxStore(create_async_engine("sqlite+aiosqlite://")), Recorder(), **{argument: value})


@servers_in_full
async def test_a_claim_that_misses_its_deadline_is_logged_and_not_sent(
    engine: AsyncEngine, caplog: pytest.LogCaptureFixture
) -> None:
    """O4: the rows may soon belong to another relay."""

    class Slow(SqlOutboxStore):
        seconds = 0.15

        async def claim(self, *arguments: Any, **named: Any) -> Sequence[OutboxRow]:
            rows = await super().claim(*arguments, **named)
            await anyio.sleep(self.seconds if rows else 0)
            return rows

    async def is_logged() -> bool:
        return "1 rows were claimed and not sent" in caplog.text and "increase them" in caplog.text

    await add(engine, ("a", 1))
    store = Slow(engine)
    recorder = Recorder()
    async with relaying(store, recorder, lease=0.25):
        await eventually(is_logged)
        assert recorder.calls == 0
    Slow.seconds = 0
    await drain(store, recorder)
    assert recorder.numbers("a") == [1]


# --- confirms ---------------------------------------------------------------------------------------------------------


async def test_rows_arrive_at_a_broker_unchanged_and_in_order_and_leave_the_table(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    added = await add(engine, *(("ab"[number % 2], number) for number in range(40)))
    backend = open_backend(f"memory://outbox-{time.monotonic_ns()}")
    async with (
        backend.storage() as storage,
        backend.publisher() as publisher,
    ):
        spec = TopicSpec("orders", (GroupSpec("g"),), durability=Durability.DEVELOPMENT)
        assert await storage.declare([spec]) == []
        await drain(store, publisher)
        async with backend.subscription("orders", "g", lease=LEASE) as subscription:
            received = [
                delivery.message
                for delivery in await subscription.receive(100, max_bytes=1 << 20, wait=timedelta(seconds=5))
            ]

    assert sorted(message.id for message in received) == sorted(added)
    for account in (b"a", b"b"):
        sequences = [message.sequence or 0 for message in received if message.key == account]
        assert sequences == sorted(set(sequences))
    assert {message.type for message in received} == {"Order"}
    assert (await store.status()).waiting == 0


async def test_a_message_in_doubt_is_resent_with_the_same_id(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    (message_id,) = await add(engine, ("a", 1))
    seen: list[str] = []

    def in_doubt_twice(message: Message) -> Outcome | None:
        seen.append(message.id)
        return InDoubt(message.id, "injected by the test") if len(seen) < 3 else None

    await drain(store, Recorder(in_doubt_twice))

    assert seen == [message_id] * 3


async def test_a_confirmation_is_valid_after_the_lease_has_expired(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    await add(engine, ("a", 1), ("a", 2))
    late = await store.claim("late", limit=10, lease=timedelta(0))
    assert [number_of(row.message) for row in late] == [1, 2]
    (first, second) = await store.claim("successor", limit=10, lease=LEASE)

    await store.settle("late", confirmed=[late[0]], rejected=[])

    assert (await store.status()).waiting == 1
    assert await store.claim("third", limit=10, lease=LEASE) == []  # the successor's claim is intact
    await store.settle("successor", confirmed=[first, second], rejected=[])
    assert (await store.status()).waiting == 0


# --- order and sharing ------------------------------------------------------------------------------------------------


@asyncpg_in_full
async def test_a_late_outcome_does_not_apply_to_a_message_that_reuses_its_position(
    engine: AsyncEngine, store: SqlOutboxStore, retaining_store: SqlOutboxStore
) -> None:
    """O2: a promoted standby reuses the positions of the commits that it has lost."""
    for tested_store in (store, retaining_store):
        await add(engine, *[("a", number) for number in range(4)])
        claimed = await tested_store.claim("one", limit=10, lease=LEASE)
        async with engine.begin() as connection:
            missing = OutboxMessage.position > claimed[-3].position
            other = literal("not ") + OutboxMessage.message_id
            await connection.execute(update(OutboxMessage).where(missing).values(message_id=other))
        refused = [(claimed[-1], rejection(claimed[-1].message))]
        await tested_store.settle("one", confirmed=claimed[:-1], rejected=refused)

        async with engine.connect() as connection:
            left = (await connection.execute(select(OutboxMessage.position, OutboxMessage.attempts))).all()
        assert [tuple(row) for row in left] == [(row.position, 0) for row in claimed[-2:]]


async def test_relays_share_the_work_and_keep_each_keys_order(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    accounts = [f"account-{number}" for number in range(24)]
    for start in range(0, 10, 5):
        await add(engine, *((account, number) for number in range(start, start + 5) for account in accounts))
    stored: list[Message] = []
    sending = [anyio.Event() for _ in range(3)]

    class Sharing(Recorder):
        """Blocks until every relay has a batch to send."""

        async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
            sending[recorders.index(self)].set()
            for started in sending:
                await started.wait()
            return await super().send(batch, deadline=deadline, chained=chained)

    recorders = [Sharing() for _ in range(3)]
    for recorder in recorders:
        recorder.stored = stored  # one broker

    await drain(store, *recorders, batch=20, lease=60)

    combined = Recorder()
    combined.stored = stored
    assert {account: combined.numbers(account) for account in accounts} == {
        account: list(range(10)) for account in accounts
    }


@servers_in_full
async def test_short_leases_may_cause_duplicates_but_keep_the_order(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    await add(engine, *(("abc"[number % 3], number) for number in range(30)))
    stored: list[Message] = []

    class Slow(Recorder):
        async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
            await anyio.sleep(0.03)
            stored.extend(batch)
            return [Confirmation(message.id) for message in batch]

    await drain(store, Slow(), Slow(), lease=0.4, batch=9)

    combined = Recorder()
    combined.stored = stored
    for offset, account in enumerate("abc"):
        assert first_occurrences(combined.numbers(account)) == list(range(offset, 30, 3))


@pytest.mark.usefixtures("long_retry_delay")
async def test_a_rejection_blocks_only_its_own_key(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    await add(engine, *((account, number) for number in range(3) for account in ("bad", "good", "fine")))
    recorder = Recorder(
        lambda message: rejection(message) if message.key == b"bad" and number_of(message) == 1 else None
    )

    async with relaying(store, recorder):
        await wait_for_backlog(store, 2)

    assert recorder.numbers("bad") == [0]
    assert recorder.numbers("good") == recorder.numbers("fine") == [0, 1, 2]
    assert await store.claim("later", limit=10, lease=LEASE) == []  # row 1 waits for its retry, row 2 for row 1


@asyncpg_in_full
@pytest.mark.full
async def test_a_thousand_keys_awaiting_a_retry_do_not_block_other_keys(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    await add(engine, *((f"bad-{number}", 0) for number in range(1_000)))
    async with engine.begin() as connection:
        await connection.execute(update(OutboxMessage).values(available_at=now_seconds() + 300))
    await add(engine, *((f"bad-{number}", 1) for number in range(1_000)), ("good", 1))

    claimed = []
    while rows := await store.claim("relay", limit=100, lease=LEASE):
        claimed.extend(rows)
        await store.settle("relay", confirmed=rows, rejected=[])

    assert [row.message.key for row in claimed] == [b"good"]


@servers_in_full
async def test_a_relay_that_finds_nothing_due_takes_no_lease_and_writes_nothing(
    engine: AsyncEngine, store: SqlOutboxStore, statements: Counter[str]
) -> None:
    await add(engine, ("a", 1))
    async with engine.begin() as connection:
        await connection.execute(update(OutboxMessage).values(available_at=now_seconds() + 300))
    await add(engine, ("a", 2))
    assert await store.claim("relay", limit=10, lease=LEASE) == []  # the first claim also checks permissions
    statements.clear()

    assert await store.claim("relay", limit=10, lease=LEASE) == []

    assert statements["UPDATE"] == 0
    async with engine.connect() as connection:
        assert await connection.scalar(select(func.count(OutboxLease.owner))) == 0


@pytest.fixture
def statements(engine: AsyncEngine) -> Iterator[Counter[str]]:
    """Counts the statements by their first word."""
    counted: Counter[str] = Counter()
    with observing(engine.sync_engine, lambda statement, _: counted.update(statement.split(None, 1)[:1])):
        yield counted


@pytest.mark.parametrize("excluded_topics", [("unordered", "others"), *soak(())])
@pytest.mark.full
async def test_a_claim_uses_the_index_even_if_all_rows_are_in_one_bucket(
    engine: AsyncEngine, store: SqlOutboxStore, excluded_topics: Sequence[str]
) -> None:
    await add(engine, *(("hot", number) for number in range(3_000)))
    was_woken(DEFAULT_TABLES)  # as if another process had added them, so that the claim runs all its queries
    queries: list[tuple[str, Any]] = []

    def record(statement: str, parameters: Any) -> None:
        if statement.startswith(("SELECT", "WITH")) and "reliamq_outbox.bucket" in statement:
            queries.append((statement, parameters))

    await analyze(engine, "reliamq_outbox")
    with observing(engine.sync_engine, record):
        assert len(await store.claim("relay", limit=500, lease=LEASE, resting=excluded_topics)) == 500

    explain = "EXPLAIN QUERY PLAN" if engine.dialect.name == "sqlite" else "EXPLAIN"
    planned = 0
    async with engine.connect() as connection:
        if engine.dialect.name == "postgresql":
            await connection.execute(set_local(**INDEX_SCAN_SETTINGS))
        for statement, parameters in queries:
            plan = str((await connection.exec_driver_sql(f"{explain} {statement}", parameters)).all())
            assert "Bitmap" not in plan, plan
            if "reliamq_outbox.attempts >" in statement:  # the first claim looks for retries that a clock step extended
                assert "reliamq_outbox_retrying" in plan, plan
            else:
                planned += 1
                assert "reliamq_outbox_waiting" in plan, plan
    assert planned >= 3  # the probe, the buckets and the rows


# --- topic backoff ----------------------------------------------------------------------------------------------------


async def add_stuck(engine: AsyncEngine, rows: int) -> None:
    """Add rows to the topic "stuck", with the same keys as the orders."""
    messages = [
        Message("stuck", b"", f"stuck-{n}", "T", "s", datetime.now(UTC), f"account-{n % 40}".encode())
        for n in range(rows)
    ]
    async with engine.begin() as connection:
        await connection.execute(insert(OutboxMessage), [columns_of(message) for message in messages])


@asyncpg_in_full
async def test_a_claim_skips_topics_that_are_backing_off(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    await add_stuck(engine, 100)
    one, two = await add(engine, ("account-1", 1), ("account-2", 2))

    claimed = list[str]()
    while rows := await store.claim("relay", limit=10, lease=LEASE, resting=["stuck", "unknown"]):
        claimed += [row.message.id for row in rows]
        await store.settle("relay", confirmed=rows, rejected=[])

    assert sorted(claimed) == sorted([one, two])
    assert len(await store.claim("relay", limit=10, lease=LEASE)) == 10


@servers_in_full
async def test_a_missing_permission_does_not_count_as_an_attempt(engine: AsyncEngine) -> None:
    """O5: all rows are sent once an operator grants it."""
    granted = False

    def decide(message: Message) -> Outcome | None:
        missing = NotPermitted("kafka://somewhere", "Write on topic 'orders'", "grant it")
        return None if granted else Rejection(message.id, RejectionReason.REFUSED, str(missing), missing)

    store = SqlOutboxStore(engine, max_attempts=1)
    recorder = Recorder(decide)
    await add(engine, ("ada", 1), ("bob", 2))

    async with relaying(store, recorder):
        await eventually(lambda: recorder.calls >= 2)
        granted = True
        await wait_for_backlog(store, 0)

    assert len(recorder.stored) == 2


@pytest.mark.parametrize("outage", ["doubt", *soak("transient")])
@pytest.mark.full
async def test_the_backlog_of_an_unavailable_topic_does_not_block_other_topics(
    engine: AsyncEngine, store: SqlOutboxStore, outage: str
) -> None:
    """For example, a partition has no leader, or a queue has no quorum."""
    has_recovered = False

    def decide(message: Message) -> Outcome | None:
        if has_recovered or message.topic != "stuck":
            return None
        if outage == "doubt":
            return InDoubt(message.id, "injected by the test")
        return rejection(message, RejectionReason.UNAVAILABLE)

    recorder = Recorder(decide)
    await add_stuck(engine, 1_000)
    async with relaying(store, recorder, batch=50):
        await add(engine, *((f"account-{number % 40}", number) for number in range(200)))
        await wait_for_backlog(store, 1_000)
        assert {message.topic for message in recorder.stored} == {"orders"}
        has_recovered = True
        await wait_for_backlog(store, 0)

    assert len(recorder.stored) == 1_200
    stuck = [message for message in recorder.stored if message.topic == "stuck"]
    for key in {message.key for message in stuck}:
        numbers = [int(message.id.removeprefix("stuck-")) for message in stuck if message.key == key]
        assert numbers == sorted(numbers)


@pytest.mark.usefixtures("virtual_time")
async def test_the_backoff_of_a_topic_doubles_until_a_send_succeeds() -> None:
    backoff = TopicBackoff()
    delays = list[float]()
    for _ in range(8):
        backoff.record_send({"a", "b"}, available={"b"})
        delays.append(backoff._backoffs["a"][0] - time.monotonic())
        assert backoff.excluded_topics() == ["a"]

    assert delays == pytest.approx([0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5, 5], abs=0.05)
    backoff.record_send({"a"}, available={"a"})
    assert (backoff.excluded_topics(), backoff.sleep_seconds()) == ([], 0)


@pytest.mark.usefixtures("virtual_time")
async def test_empty_claims_during_a_backoff_are_throttled_to_a_twentieth_of_the_time() -> None:
    backoff = TopicBackoff()
    backoff.record_claim(0.1, found=False)
    assert backoff.may_claim()
    for _ in range(7):
        backoff.record_send({"a"}, available=set())
    assert (backoff.may_claim(), backoff.sleep_seconds()) == (False, pytest.approx(1.9, abs=0.05))
    backoff.record_claim(0.01, found=True)
    await anyio.sleep(0.02)
    assert backoff.may_claim()
    backoff.record_claim(0.001, found=False)
    assert (backoff.may_claim(), backoff.sleep_seconds()) == (False, pytest.approx(1.0, abs=0.05))


# --- sizes ------------------------------------------------------------------------------------------------------------


@asyncpg_in_full
async def test_a_claim_ends_with_the_row_that_reaches_the_byte_limit(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    bodies = [b"x" * 400, b"x" * 600, b"x" * 5_000, b"x"]
    messages = [Message("t", body, f"m-{n}", "T", "s", datetime.now(UTC), b"k") for n, body in enumerate(bodies)]
    async with engine.begin() as connection:
        await connection.execute(insert(OutboxMessage), [columns_of(message) for message in messages])

    async def claimed(max_bytes: int) -> list[int]:
        rows = await store.claim("one", limit=10, lease=LEASE, max_bytes=max_bytes)
        return [int(row.message.id[2:]) for row in rows]

    assert await claimed(1) == [0]
    assert await claimed(400) == [0]
    assert await claimed(401) == [0, 1]
    assert await claimed(1_001) == [0, 1, 2]
    assert await claimed(6_001) == [0, 1, 2, 3]


@asyncpg_in_full
@pytest.mark.full
async def test_large_rows_are_sent_in_small_claims(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    texts = [f"{number}".zfill(500) for number in range(40)]
    await add(engine, *((text, number) for number, text in enumerate(texts)))
    sizes: list[int] = []
    stop = anyio.Event()

    class Sizes(Recorder):
        async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
            sizes.append(sum(len(message.body) for message in batch))
            return await super().send(batch, deadline=deadline, chained=chained)

    recorder = Sizes()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(Relay(store, recorder, batch=30, batch_bytes=2_000, lease=LEASE).run, stop)
        await wait_for_backlog(store, 0)
        stop.set()

    assert sorted(number_of(message) for message in recorder.stored) == list(range(40))
    assert max(sizes) < 2_000 + 600


@asyncpg_in_full
@pytest.mark.full
async def test_the_claim_size_adapts_from_large_rows_to_small_rows(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    sizes = [50_000] * 40 + [10] * 2_000
    messages = [Message("t", b"x" * size, f"m-{n}", "T", "s", datetime.now(UTC), b"k") for n, size in enumerate(sizes)]
    async with engine.begin() as connection:
        await connection.execute(insert(OutboxMessage), [columns_of(message) for message in messages])
    claims: list[list[int]] = []
    while rows := await store.claim("one", limit=1_000, lease=LEASE, max_bytes=200_000):
        claims.append([int(row.message.id[2:]) for row in rows])
        await store.settle("one", confirmed=rows, rejected=[])

    assert [number for claim in claims for number in claim] == list(range(len(sizes)))
    assert [len(claim) for claim in claims[:10]] == [4] * 10
    assert max(map(len, claims)) > 900


@servers_in_full
async def test_a_claim_that_reaches_the_byte_limit_starts_a_second_claim_task(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    await add(engine, *((f"{number}".zfill(500), number) for number in range(40)))
    both = anyio.Event()
    stop = anyio.Event()
    claims: list[str] = []

    class Watched(SqlOutboxStore):
        async def claim(self, relay: str, **limits: Any) -> Sequence[OutboxRow]:
            rows = await super().claim(relay, **limits)
            claims.append(relay)
            if len(set(claims)) == 2:
                both.set()
            return rows

    class Slow(Recorder):
        async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
            if len(claims) > 1:  # the first batch must complete to start the second task
                await both.wait()
            return await super().send(batch, deadline=deadline, chained=chained)

    async with anyio.create_task_group() as tasks:
        relay = Relay(Watched(engine), Slow(), batch=30, batch_bytes=2_000, lease=LEASE, name="one")
        tasks.start_soon(relay.run, stop)
        await wait_for_backlog(store, 0)
        stop.set()

    assert set(claims) == {"one", "one/2"}


@servers_in_full
async def test_no_row_is_confirmed_if_the_publisher_returns_too_few_outcomes(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    await add(engine, *(("a", number) for number in range(5)))

    class Short(Recorder):
        async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
            return (await super().send(batch, deadline=deadline, chained=chained))[1:]

    with pytest.raises(ValueError, match="4 outcomes for 5 messages"):
        await Relay(store, Short(), lease=LEASE).run(anyio.Event())

    assert (await store.status()).waiting == 5


# --- rejections -------------------------------------------------------------------------------------------------------


@asyncpg_in_full
@pytest.mark.usefixtures("long_retry_delay")
async def test_a_rejected_row_is_retried_then_parked_and_can_be_requeued(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    bad, behind = await add(engine, ("a", 1), ("a", 2))
    recorder = Recorder(lambda message: rejection(message) if message.id == bad else None)

    async def attempts(expected: int) -> bool:
        async with engine.connect() as connection:
            return await connection.scalar(select(func.max(OutboxMessage.attempts))) == expected

    async with relaying(store, recorder):
        await eventually(lambda: attempts(1))
        status = await store.status()
        assert (status.waiting, status.parked, status.retrying, status.attempts) == (2, 0, 1, 1)
        assert recorder.stored == []
        await make_due(engine)
        await wait_for_backlog(store, 0)

    (parked,) = await store.parked(limit=10)
    assert (parked.row.message.id, parked.row.attempts) == (bad, 2)
    assert "injected by the test" in parked.error
    assert abs(parked.parked_at - datetime.now(UTC)) < timedelta(minutes=5)
    assert [message.id for message in recorder.stored] == [behind]  # the key is unblocked

    recorder.decide = lambda _: None
    assert await store.requeue(["unknown"]) == 0
    assert await store.requeue([bad]) == 1
    await drain(store, recorder)
    assert [message.id for message in recorder.stored] == [behind, bad]
    assert (await store.status()).parked == 0


@servers_in_full
async def test_requeueing_resets_the_attempts(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    await add(engine, *((f"account-{number}", number) for number in range(450)))
    async with engine.begin() as connection:
        await connection.execute(update(OutboxMessage).values(parked_at=now_seconds(), attempts=2, error="no"))
    found = [parked.row.message.id for parked in await store.parked(limit=1_000)]

    assert await store.requeue(found[:420]) == 420
    assert await store.requeue(None) == 30
    assert (await store.status()).waiting == 450
    assert {row.attempts for row in await store.claim("relay", limit=450, lease=LEASE)} == {0}


@servers_in_full
async def test_purging_deletes_only_parked_rows(engine: AsyncEngine, store: SqlOutboxStore) -> None:
    one, two, three, waiting = await add(engine, ("a", 1), ("b", 2), ("c", 3), ("d", 4))
    async with engine.begin() as connection:
        parked = update(OutboxMessage).where(OutboxMessage.message_id.in_([one, two, three]))
        await connection.execute(parked.values(parked_at=now_seconds(), attempts=2, error="no"))

    with pytest.raises(ConfigurationError, match="a list of ids"):
        await store.purge(one)
    assert await store.purge([one, waiting, "unknown"]) == 1
    assert [row.row.message.id for row in await store.parked(limit=10)] == [two, three]
    assert await store.purge(None) == 2
    recorder = Recorder()
    await drain(store, recorder)
    assert [message.id for message in recorder.stored] == [waiting]


STARTUP_SELECTS = 3
"""A relay's first claim reads the database's clock, and looks for claims and retries that a clock step extended."""


@pytest.mark.parametrize("outage", ["unavailable", "transient", "doubt"])
@servers_in_full
async def test_an_outage_uses_no_attempt_and_causes_no_busy_loop(
    engine: AsyncEngine, store: SqlOutboxStore, outage: str, statements: Counter[str], caplog: pytest.LogCaptureFixture
) -> None:
    await add(engine, *((f"account-{number}", number) for number in range(100)))
    has_recovered = False

    class Unavailable(Recorder):
        async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
            if outage == "unavailable" and not has_recovered:
                self.calls += 1
                raise BrokerUnavailable("memory://", "injected by the test")
            return await super().send(batch, deadline=deadline, chained=chained)

    def decide(message: Message) -> Outcome | None:
        if has_recovered:
            return None
        if outage == "doubt":
            return InDoubt(message.id, "injected by the test")
        return rejection(message, RejectionReason.UNAVAILABLE)

    recorder = Unavailable(decide)
    statements.clear()
    started = time.monotonic()
    async with relaying(store, recorder):
        await eventually(lambda: recorder.calls >= 4)

        # Rounds are at least 0.05, 0.1, 0.2 s apart. Each has a few statements, and at most one log record.
        assert time.monotonic() - started >= 0.35
        rounds = recorder.calls
        begun = rounds + 1  # the next round may have claimed its rows without having sent them yet
        assert statements["SELECT"] <= STARTUP_SELECTS + 12 * begun
        assert statements["UPDATE"] <= 6 * begun
        assert 0 < len(caplog.records) <= rounds
        async with engine.connect() as connection:
            assert await connection.scalar(select(func.max(OutboxMessage.attempts))) == 0
        has_recovered = True
        await wait_for_backlog(store, 0)

    assert len({message.id for message in recorder.stored}) == 100


@pytest.mark.parametrize("database", ["psycopg"], indirect=True)
@pytest.mark.full
async def test_a_retry_that_comes_due_during_a_claim_is_not_overtaken(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    """All time comparisons in a claim must use the same instant."""
    keys = 200
    until = time.monotonic() + 4
    while time.monotonic() < until:
        await add(engine, *((f"a-{key}", number) for number in (1, 2) for key in range(keys)))
        async with engine.begin() as connection:
            first = OutboxMessage.position <= select(func.min(OutboxMessage.position) + keys - 1).scalar_subquery()
            soon = now_seconds() + 0.004 + 0.0005 * (OutboxMessage.position % keys)
            # In one bucket, a claim has to skip many rows that are not due yet.
            await connection.execute(update(OutboxMessage).values(bucket=1))
            await connection.execute(update(OutboxMessage).where(first).values(available_at=soon))
        sent = defaultdict[bytes | None, list[int]](list)
        while sum(map(len, sent.values())) < 2 * keys:
            rows = await store.claim("one", limit=500, lease=LEASE)
            await store.settle("one", confirmed=rows, rejected=[])
            for row in rows:
                sent[row.message.key].append(number_of(row.message))
        assert all(numbers == [1, 2] for numbers in sent.values())


async def test_a_relay_survives_an_unavailable_database(postgresql_url: str) -> None:
    gone = postgresql_url.replace("postgresql:", "postgresql+asyncpg:").replace("host=", "host=/nowhere")
    stop = anyio.Event()
    async with open_engine(gone) as engine, anyio.create_task_group() as tasks:
        tasks.start_soon(Relay(SqlOutboxStore(engine), Recorder()).run, stop)
        with anyio.move_on_after(0.5):
            await stop.wait()  # an error of the relay would end this wait
        stop.set()


# --- time -------------------------------------------------------------------------------------------------------------


async def test_leases_and_retries_use_the_database_clock(
    engine: AsyncEngine, store: SqlOutboxStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """O8"""
    await add(engine, ("a", 1))
    (claimed,) = await store.claim("one", limit=1, lease=LEASE)
    monkeypatch.setattr(time, "time", lambda: 0.0)  # 1970
    assert await store.claim("two", limit=1, lease=LEASE) == []

    async with engine.connect() as connection:
        before = await connection.scalar(select(now_seconds()))
    await store.settle("one", confirmed=[], rejected=[(claimed, rejection(claimed.message))])

    async with engine.connect() as connection:
        due, after = (await connection.execute(select(OutboxMessage.available_at, now_seconds()))).one()
    assert before < due <= after + 2


@servers_in_full
async def test_a_released_lease_is_free_after_the_database_clock_steps_back(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    """O8"""
    numbers = range(200)
    await add(engine, *[(f"{number}", number) for number in numbers])
    async with engine.begin() as connection:  # after the step, the release time is in the future
        await connection.execute(update(OutboxLease).values(until=now_seconds() + 3600))

    seen = set[int]()
    for _ in range(10):  # every bucket is claimed, although none is drained
        seen |= {number_of(row.message) for row in await store.claim("one", limit=1000, lease=LEASE)}
        await store.settle("one", confirmed=(), rejected=())
    assert seen == set(numbers)


@pytest.mark.parametrize("database", [MYSQL], indirect=True)
async def test_the_database_clock_is_unambiguous_when_daylight_saving_time_ends(engine: AsyncEngine) -> None:
    """O8: in local time, a lease would be an hour too short or too long."""
    async with engine.connect() as connection:
        for moment in (1_792_888_200.25, 1_792_891_800.25):  # 02:30 on 2026-10-25, in summer time and not
            await connection.execute(text(f"SET timestamp = {moment}"))
            assert str(await connection.scalar(text("SELECT now()"))) == "2026-10-25 02:30:00"
            assert await connection.scalar(select(now_seconds())) == moment


@servers_in_full
async def test_a_stopping_relay_finishes_its_batch_and_frees_its_claim(
    engine: AsyncEngine, store: SqlOutboxStore
) -> None:
    await add(engine, ("a", 1), ("a", 2))
    sending = anyio.Event()
    stop = anyio.Event()

    class Blocking(Recorder):
        async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
            sending.set()
            await stop.wait()
            return await super().send(batch, deadline=deadline, chained=chained)

    recorder = Blocking()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(Relay(store, recorder, lease=LEASE).run, stop)
        await sending.wait()
        await add(engine, ("a", 3))
        stop.set()

    assert recorder.numbers("a") == [1, 2]
    assert [number_of(row.message) for row in await store.claim("next", limit=9, lease=LEASE)] == [3]


def test_a_relay_whose_send_timed_out_leaves_the_topic_to_other_relays_for_a_while() -> None:
    backoff = TopicBackoff()
    before = time.monotonic()

    backoff.record_send({"a"}, available=set(), held_seconds=7.5)

    assert before + 2 <= backoff._backoffs["a"][0] <= time.monotonic() + 2
