"""Faults of the file or the disk raise a clear error, and lose no message."""

from __future__ import annotations

import os
import sqlite3
import sys
import threading
from collections.abc import Sequence
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import anyio
import pytest

from reliamq.spi import (
    Ack,
    BrokerUnavailable,
    ConfigurationError,
    Confirmation,
    Message,
    Outcome,
    Publisher,
    Rejection,
    RejectionReason,
    Retry,
)
from reliamq_embedded import connection as embedded_connection
from reliamq_embedded.backend import EmbeddedBackend
from reliamq_embedded.errors import failure_of
from reliamq_embedded.file import BrokerFile
from reliamq_embedded.settings import locate
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

from .conftest import LEASE, Clock, declare, message, publish, receive, soon, texts, topic

pytestmark = pytest.mark.anyio


async def open_publisher(url: str) -> None:
    async with EmbeddedBackend(url).publisher():
        pytest.fail("it was opened")


def contents(folder: Path) -> dict[str, bytes]:
    """Return the content of every file, so that a comparison also detects new files."""
    return {path.name: path.read_bytes() for path in folder.iterdir()}


# --- full ------------------------------------------------------------------------------------------------------------


async def fill(publisher: Publisher) -> tuple[int, str]:
    """Publish until not even a small message fits. Return the number of confirmations, and the rejection."""
    confirmed, _ = await fill_with(publisher, 10, 5_000)
    more, rejection = await fill_with(publisher, 1, 20)
    return confirmed + more, rejection


async def fill_with(publisher: Publisher, batch: int, size: int) -> tuple[int, str]:
    confirmed = 0
    for _ in range(1_000):
        outcomes = await publisher.send([message("x" * size, str(number)) for number in range(batch)], deadline=soon())
        kinds = {type(outcome) for outcome in outcomes}
        if kinds == {Rejection}:
            assert {outcome.reason for outcome in outcomes if isinstance(outcome, Rejection)} == {
                RejectionReason.STORAGE_FULL
            }
            return confirmed, str(outcomes[0])
        assert kinds == {Confirmation}
        confirmed += len(outcomes)
    raise AssertionError("the broker never became full")


async def test_a_full_broker_rejects_keeps_confirmed_messages_and_can_be_drained(file_url: str) -> None:
    backend = EmbeddedBackend(file_url, {"max_bytes": 1_000_000})
    await declare(backend, topic(retention=timedelta()))
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        confirmed, rejection = await fill(publisher)
        assert confirmed >= 100
        assert "broker.db" in rejection
        assert "max_bytes" in rejection
        held = await receive(consumer, confirmed + 1)
        assert len(held) == confirmed
        assert list(await consumer.settle([Ack(delivery) for delivery in held])) == []
        await eventually(lambda: is_accepted(publisher, message("after")))  # once retention has freed the pages
        assert texts(await receive(consumer)) == ["after"]


async def is_accepted(publisher: Publisher, sent: Message) -> bool:
    (outcome,) = await publisher.send([sent], deadline=soon())
    return isinstance(outcome, Confirmation)


@pytest.mark.full
async def test_a_rejected_batch_does_not_fail_the_rest_of_its_group_commit(file_url: str) -> None:
    """An acknowledgement in the same group commit as a publish that does not fit is still committed."""
    backend = EmbeddedBackend(file_url, {"max_bytes": 1_000_000})
    await declare(backend)
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await fill(publisher)
        deliveries = await receive(consumer, 20)
        late: list[object] = []
        rejected: list[object] = []

        async def settle() -> None:
            late.extend(await consumer.settle([Ack(delivery) for delivery in deliveries]))

        async def send() -> None:
            rejected.extend(await publisher.send([message("x" * 500_000)], deadline=soon()))

        may_continue = threading.Event()
        backend._database.write_later(lambda connection: may_continue.wait(TIMEOUT_SECONDS), wakes=frozenset())
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(send)
            tasks.start_soon(settle)
            tasks.start_soon(send)
            await anyio.wait_all_tasks_blocked()
            may_continue.set()
        assert late == []
        assert [type(outcome) for outcome in rejected] == [Rejection, Rejection]


@pytest.mark.full
async def test_a_group_continues_without_space_to_record_blocked_messages(
    file_url: str, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All messages are blocked by a retry, and recording that for each of them takes space."""
    monkeypatch.setattr(embedded_connection, "_RESERVE_BYTES", 100_000)
    backend = EmbeddedBackend(file_url, {"max_bytes": 1_000_000}, clock=clock)
    await declare(backend)
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, message("first", "key"))
        (first,) = await receive(consumer)
        await consumer.settle([Retry(first, timedelta(seconds=5))])
        outcomes: Sequence[Outcome] = ()
        while not any(isinstance(outcome, Rejection) for outcome in outcomes):
            outcomes = await publisher.send([message("", "key") for _ in range(100)], deadline=soon())
        details: list[str] = []
        for _ in range(20):
            try:
                assert texts(await receive(consumer)) == []
            except BrokerUnavailable as error:
                details.append(error.detail)
        assert any("full" in detail for detail in details), details
        clock.advance(6)

        assert texts(await receive(consumer, 1)) == ["first"]


# --- unrelated files -------------------------------------------------------------------------------------------------


async def test_a_file_that_is_not_a_database_is_refused_and_not_modified(tmp_path: Path) -> None:
    path = tmp_path / "notes.txt"
    path.write_text("my notes, which are precious\n" * 100)
    before = contents(tmp_path)
    with pytest.raises(ConfigurationError, match=r"notes\.txt.*not a (SQLite )?database"):
        await open_publisher(f"embedded:///{path}")
    assert contents(tmp_path) == before


async def test_another_applications_database_is_refused_and_not_modified(tmp_path: Path) -> None:
    path = tmp_path / "shop.db"
    shop = sqlite3.connect(path)
    shop.execute("CREATE TABLE customers (name TEXT)")
    shop.commit()
    shop.close()
    before = contents(tmp_path)
    with pytest.raises(ConfigurationError, match=r"shop\.db.*another application"):
        await open_publisher(f"embedded:///{path}")
    assert contents(tmp_path) == before


async def test_a_file_of_a_newer_schema_is_refused_and_not_modified(tmp_path: Path) -> None:
    backend = EmbeddedBackend(f"embedded:///{tmp_path}/broker.db")
    await declare(backend)
    connection = sqlite3.connect(tmp_path / "broker.db")
    connection.execute("PRAGMA user_version = 99")
    connection.close()
    before = (tmp_path / "broker.db").read_bytes()
    with pytest.raises(ConfigurationError, match=r"broker\.db.*version 99.*newer"):
        await open_publisher(f"embedded:///{tmp_path}/broker.db")
    assert (tmp_path / "broker.db").read_bytes() == before


async def test_a_corrupt_file_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "broker.db"
    backend = EmbeddedBackend(f"embedded:///{path}")
    await declare(backend)
    content = path.read_bytes()
    path.write_bytes(content[:4096] + b"\xff" * (len(content) - 4096))
    with pytest.raises(BrokerUnavailable, match=r"broker\.db.*is corrupt"):
        await declare(backend)


# --- not writable ----------------------------------------------------------------------------------------------------


async def test_a_folder_that_does_not_exist_is_named(tmp_path: Path) -> None:
    with pytest.raises(BrokerUnavailable, match=r"missing/broker\.db.*folder must exist"):
        await open_publisher(f"embedded:///{tmp_path}/missing/broker.db")
    assert os.listdir(tmp_path) == []


async def test_a_folder_that_is_a_file_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("x")
    with pytest.raises(BrokerUnavailable, match=r"file/broker\.db"):
        await open_publisher(f"embedded:///{tmp_path}/file/broker.db")


async def test_a_path_that_is_a_folder_is_named(tmp_path: Path) -> None:
    (tmp_path / "folder").mkdir()
    with pytest.raises(BrokerUnavailable, match=r"folder.*cannot be opened"):
        await open_publisher(f"embedded:///{tmp_path}/folder")


async def test_a_read_only_folder_is_named(tmp_path: Path) -> None:
    folder = tmp_path / "read-only"
    folder.mkdir(mode=0o555)
    if os.access(folder, os.W_OK):  # file modes do not restrict root
        folder = Path("/proc/self" if sys.platform == "linux" else "/System")

    with pytest.raises(BrokerUnavailable, match=r"broker\.db.*writable"):
        await open_publisher(f"embedded:///{folder}/broker.db")


async def test_a_folder_that_appears_later_is_used_without_a_restart(tmp_path: Path) -> None:
    backend = EmbeddedBackend(f"embedded:///{tmp_path}/later/broker.db")
    with pytest.raises(BrokerUnavailable):
        await declare(backend)
    (tmp_path / "later").mkdir()
    await declare(backend)


async def test_a_file_that_is_deleted_under_a_running_broker_takes_no_more_messages(tmp_path: Path) -> None:
    """SQLite itself would keep writing into the deleted file and lose everything on closing."""
    backend = EmbeddedBackend(f"embedded:///{tmp_path}/broker.db")
    await declare(backend)
    async with backend.publisher() as publisher:
        await publish(publisher, message("kept"))
        for name in os.listdir(tmp_path):
            os.unlink(tmp_path / name)
        for _ in range(2):
            with pytest.raises(BrokerUnavailable, match=r"broker\.db.*deleted or replaced"):
                await publisher.send([message("refused")], deadline=soon())
        assert "broker.db" not in os.listdir(tmp_path)
    await declare(backend)
    async with backend.publisher() as publisher:
        await publish(publisher, message("into the new file"))


async def test_a_file_that_is_moved_away_and_put_back_has_all_its_messages(tmp_path: Path) -> None:
    """P1: the write-ahead log of a new file at its path must not be applied to it."""
    backend = EmbeddedBackend(f"embedded:///{tmp_path}/broker.db")
    file = tmp_path / "broker.db"
    await declare(backend)
    async with backend.publisher() as publisher:
        await publish(publisher, *[message(str(number)) for number in range(300)])
        file.rename(tmp_path / "elsewhere")
        for _ in range(3):
            with pytest.raises(BrokerUnavailable, match="Put it back"):
                await publisher.send([message("refused")], deadline=soon())
        (tmp_path / "elsewhere").rename(file)
        await publish(publisher, message("300"))
    async with backend.subscription("orders", "g", lease=LEASE) as consumer:
        assert texts(await receive(consumer, 1000)) == [str(number) for number in range(301)]


async def test_an_idle_worker_notices_that_its_file_was_replaced(tmp_path: Path) -> None:
    """C1: it must stop reading the deleted file, whose write-ahead log would empty the new file."""
    (tmp_path / "new").mkdir()
    backend, other = [EmbeddedBackend(f"embedded:///{folder}/broker.db") for folder in (tmp_path, tmp_path / "new")]
    await declare(other)
    async with other.publisher() as publisher:
        await publish(publisher, message("new"))

    await declare(backend)
    with pytest.raises(BrokerUnavailable, match=r"deleted or replaced.* remove .*broker\.db-wal"):
        async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
            await publish(publisher, message("old"))
            await consumer.settle([Ack(delivery) for delivery in await receive(consumer, 1)])
            (tmp_path / "new" / "broker.db").replace(tmp_path / "broker.db")
            while True:
                await receive(consumer, 1, wait=20)

    for name in ("broker.db-wal", "broker.db-shm"):
        (tmp_path / name).unlink(missing_ok=True)
    async with backend.subscription("orders", "g", lease=LEASE) as consumer:
        assert texts(await receive(consumer, 1)) == ["new"]


async def test_an_old_sqlite_is_refused_by_version(monkeypatch: pytest.MonkeyPatch, file_url: str) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 34, 1))
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.34.1")
    with pytest.raises(ConfigurationError, match=r"SQLite is 3\.34\.1.*3\.35"):
        await open_publisher(file_url)


# --- which failures are certain --------------------------------------------------------------------------------------


def sqlite_failure(code: int) -> sqlite3.OperationalError:
    error = sqlite3.OperationalError("an error of SQLite")
    error.sqlite_errorcode = code
    return error


IOERR_FSYNC = sqlite3.SQLITE_IOERR | (4 << 8)


@pytest.mark.parametrize(
    ("code", "committing", "reason"),
    [
        (sqlite3.SQLITE_FULL, False, RejectionReason.STORAGE_FULL),
        (sqlite3.SQLITE_FULL, True, RejectionReason.STORAGE_FULL),
        (sqlite3.SQLITE_BUSY, False, RejectionReason.UNAVAILABLE),
        (sqlite3.SQLITE_BUSY, True, RejectionReason.UNAVAILABLE),
        (IOERR_FSYNC, False, RejectionReason.UNAVAILABLE),
        (IOERR_FSYNC, True, None),
        (sqlite3.SQLITE_CORRUPT, True, None),
        (sqlite3.SQLITE_READONLY, False, RejectionReason.UNAVAILABLE),
    ],
)
async def test_only_a_failure_during_the_commit_is_in_doubt(
    code: int, committing: bool, reason: RejectionReason | None
) -> None:
    failure = failure_of(sqlite_failure(code), "embedded:////data/broker.db", "/data/broker.db", committing=committing)
    assert failure.reason is reason
    assert "/data/broker.db" in failure.detail


async def test_an_operating_system_error_for_a_full_disk_is_storage_full() -> None:
    error = OSError(28, "No space left on device")
    failure = failure_of(error, "embedded:////data/broker.db", "/data/broker.db", committing=False)
    assert failure.reason is RejectionReason.STORAGE_FULL


def test_a_new_connection_wakes_the_consumers_because_it_may_have_missed_a_commit(tmp_path: Path) -> None:
    with closing(BrokerFile(locate(f"embedded:///{tmp_path}/broker.db", {}))) as file:
        file.connection()

        assert file.was_changed()
        assert not file.was_changed()
