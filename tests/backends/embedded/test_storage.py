"""Durability of the embedded broker: declaring, retention, dead letters, the audit (S1–S3, C5, C9)."""

from __future__ import annotations

import asyncio
import os
import sqlite3
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from reliamq.parts.rules import Audit
from reliamq.spi import (
    Ack,
    BrokerUnavailable,
    Confirmation,
    DeadLetterRecord,
    Durability,
    Finding,
    Message,
    Rejection,
    RejectionReason,
    Retry,
    Severity,
    Subscription,
    TopicSpec,
)
from reliamq_embedded.audit import check_file_system
from reliamq_embedded.backend import EmbeddedBackend
from tests.support.waiting import eventually

from .conftest import LEASE, Clock, declare, message, publish, receive, soon, texts, topic

pytestmark = pytest.mark.anyio


async def declared(backend: EmbeddedBackend, *topics: TopicSpec) -> list[Finding]:
    async with backend.storage() as storage:
        return list(await storage.declare(topics))


async def audited(backend: EmbeddedBackend, *topics: TopicSpec) -> list[Finding]:
    async with backend.storage() as storage:
        return list(await storage.audit(topics))


# --- declaring -------------------------------------------------------------------------------------------------------


async def test_declaring_is_idempotent_and_safe_to_run_concurrently(backend: EmbeddedBackend) -> None:
    spec = topic("orders", "billing", "mail")
    assert await asyncio.gather(*(declared(backend, spec) for _ in range(10))) == [[]] * 10
    assert await audited(backend, spec) == []


async def test_declaring_raises_limits_and_never_lowers_them(backend: EmbeddedBackend) -> None:
    small = topic(retention=timedelta(days=1), max_message_bytes=100)
    large = topic(retention=timedelta(days=2), max_message_bytes=1_000)
    assert await declared(backend, small) == []
    assert await declared(backend, large) == []
    kept = await declared(backend, small)
    assert {(finding.setting, finding.severity) for finding in kept} == {
        ("retention", Severity.NOTE),
        ("max_message_bytes", Severity.NOTE),
    }
    async with backend.publisher() as publisher:
        await publish(publisher, message("x" * 999))


async def test_requiring_more_durability_than_the_broker_offers_is_a_loss_finding(url: str) -> None:
    backend = EmbeddedBackend(url)
    required = topic(durability=Durability.REPLICATED)
    for findings in (await declared(backend, required), await audited(backend, required)):
        assert [(finding.severity, finding.setting, finding.required) for finding in findings] == [
            (Severity.LOSES, "durability", "replicated")
        ]
    own = topic(durability=backend.capabilities.durability)
    assert await declared(backend, own) == await audited(backend, own) == []


async def test_declaring_nothing_does_nothing(backend: EmbeddedBackend) -> None:
    assert await declared(backend) == []


# --- retention -------------------------------------------------------------------------------------------------------


WORK = topic("work", retention=timedelta())


async def is_kept(backend: EmbeddedBackend, sent: Message) -> bool:
    """Return whether the file still has the message, which the SPI does not expose."""
    (count,) = await backend._database.read(
        lambda connection: connection.execute("SELECT count(*) FROM message WHERE id = ?", (sent.id,)).fetchone()
    )
    return bool(count)


async def wait_until_removed(backend: EmbeddedBackend, sent: Message) -> None:
    async def is_removed() -> bool:
        return not await is_kept(backend, sent)

    await eventually(is_removed)


async def wait_for_sweep(backend: EmbeddedBackend) -> None:
    """Wait for a complete retention sweep, which removes a finished message from a topic without retention.

    This takes two messages, because a sweep may already be running.
    """
    async with backend.publisher() as publisher, backend.subscription("work", "g", lease=LEASE) as consumer:
        for _ in range(2):
            marker = message(topic="work")
            await publish(publisher, marker)
            await finish_all(consumer)
            await wait_until_removed(backend, marker)


async def finish_all(consumer: Subscription) -> None:
    while deliveries := await receive(consumer):
        assert list(await consumer.settle([Ack(delivery) for delivery in deliveries])) == []


@pytest.mark.full
async def test_a_message_is_removed_when_every_group_has_finished_it_and_its_retention_is_over(
    backend: EmbeddedBackend, clock: Clock
) -> None:
    await declare(backend, topic("orders", "billing", "mail", retention=timedelta(hours=1)), WORK)
    sent = message("known", "k")
    async with (
        backend.publisher() as publisher,
        backend.subscription("orders", "billing", lease=LEASE) as billing,
        backend.subscription("orders", "mail", lease=LEASE) as mail,
    ):
        await publish(publisher, sent)
        await finish_all(billing)
        clock.advance(7_200)
        await wait_for_sweep(backend)
        assert await is_kept(backend, sent), "mail has not finished it"
        await finish_all(mail)
        await wait_for_sweep(backend)
        assert await is_kept(backend, sent), "its retention begins when all have finished it"
        clock.advance(3_700)
        await publish(publisher, message("work to do"))
        await wait_until_removed(backend, sent)


@pytest.mark.parametrize("keep_order", [True, False])
async def test_a_message_with_a_pending_retry_is_kept_while_others_are_removed(
    backend: EmbeddedBackend, clock: Clock, keep_order: bool
) -> None:
    await declare(backend, topic(retention=timedelta()), WORK)
    waiting = message("waiting", "k")
    neighbor = message("neighbor", "n")
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, waiting, neighbor)
        first, second = await receive(consumer)
        await consumer.settle([Retry(first, timedelta(days=30), keep_order=keep_order), Ack(second)])
        await wait_until_removed(backend, neighbor)
        await wait_for_sweep(backend)
        assert await is_kept(backend, waiting)
        clock.advance(31 * 86_400)
        assert texts(await receive(consumer)) == ["waiting"]


@pytest.mark.full
async def test_a_retained_message_is_kept_until_a_new_group_has_finished_it(
    backend: EmbeddedBackend, clock: Clock
) -> None:
    await declare(backend, topic("orders", "g", retention=timedelta(hours=1)), WORK)
    sent = message("known")
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        await publish(publisher, sent)
        await finish_all(consumer)
        await wait_for_sweep(backend)
        await declare(backend, topic("orders", "late", retention=timedelta(hours=1)))
        clock.advance(7_200)
        await wait_for_sweep(backend)
        async with backend.subscription("orders", "late", lease=LEASE) as late:
            assert texts(await receive(late)) == ["known"]


async def test_an_undelivered_message_is_never_removed(backend: EmbeddedBackend, clock: Clock) -> None:
    await declare(backend, topic(retention=timedelta()), WORK)
    sent = message("known")
    async with backend.publisher() as publisher:
        await publish(publisher, sent)
        clock.advance(365 * 86_400)
        await wait_for_sweep(backend)
        assert await is_kept(backend, sent)
        async with backend.subscription("orders", "g", lease=LEASE) as consumer:
            assert texts(await receive(consumer)) == ["known"]


@pytest.mark.full
async def test_many_finished_messages_are_removed_in_batches(backend: EmbeddedBackend, clock: Clock) -> None:
    await declare(backend, topic(retention=timedelta()), WORK)
    last = message("last")
    async with backend.publisher() as publisher, backend.subscription("orders", "g", lease=LEASE) as consumer:
        for _ in range(10):
            await publish(publisher, *(message("m") for _ in range(1_000)))
        await publish(publisher, last)
        while deliveries := await receive(consumer, 2_000):
            await consumer.settle([Ack(delivery) for delivery in deliveries])
        await wait_until_removed(backend, last)


# --- dead letters ----------------------------------------------------------------------------------------------------


def dead_letter(
    text: str, *, group: str = "g", topic: str = "orders", id: str | None = None, **changes: object
) -> DeadLetterRecord:
    record = DeadLetterRecord(
        message=message(text, "k", topic=topic, id=id, headers={"h": "ü"}),
        group=group,
        handler="apply_order",
        reason="ValueError: no",
        traceback="Traceback …\n  line",
        attempts=3,
        died_at=datetime.now(UTC),
        position="17",
    )
    return replace(record, **changes)  # type: ignore[arg-type]  # fields by name


async def test_dead_letters_are_stored_unchanged_filtered_and_removed(backend: EmbeddedBackend) -> None:
    records = [dead_letter("1"), dead_letter("2", group="mail"), dead_letter("3", topic="mails"), dead_letter("4")]
    async with backend.dead_letters() as letters:
        outcomes = await letters.add(records, deadline=soon())
        assert outcomes == [Confirmation(record.message.id) for record in records]
        assert await letters.find() == records
        assert await letters.find(topic="orders", group="g") == [records[0], records[3]]
        assert await letters.find(message_id=records[1].message.id) == [records[1]]
        assert await letters.find(limit=2) == records[:2]
        assert await letters.remove(records[:2]) == 2
        assert await letters.remove(records[:2]) == 0
        assert await letters.find() == records[2:]


@pytest.mark.parametrize("key", ["k", None])
async def test_a_dead_letter_that_is_replayed_before_its_acknowledgement_is_redelivered(
    backend: EmbeddedBackend, key: str | None
) -> None:
    """C5: a worker stores the dead letter, then acknowledges; a replay may happen between these steps."""
    await declare(backend)
    original = message("rejected", key)
    replay = replace(original, only_group="g")
    async with (
        backend.publisher() as publisher,
        backend.dead_letters() as letters,
        backend.subscription("orders", "g", lease=LEASE) as consumer,
    ):
        await publish(publisher, original)
        (first,) = await receive(consumer)
        await letters.add([dead_letter("", message=original)], deadline=soon())
        await publish(publisher, replay)
        await publish(publisher, replay)  # repeated: still one delivery
        assert await letters.remove(await letters.find()) == 1
        assert list(await consumer.settle([Ack(first)])) == []
        assert texts(await receive(consumer)) == ["rejected"]


async def test_adding_a_dead_letter_again_replaces_it(backend: EmbeddedBackend) -> None:
    first = dead_letter("same", id="one")
    again = dead_letter("same", id="one", reason="KeyError: other", attempts=4)
    async with backend.dead_letters() as letters:
        for record in (first, again):
            await letters.add([record], deadline=soon())
        assert await letters.find() == [again]


async def test_dead_letters_outlive_every_process(file_url: str) -> None:
    record = dead_letter("kept")
    async with EmbeddedBackend(file_url).dead_letters() as letters:
        await letters.add([record], deadline=soon())
    async with EmbeddedBackend(file_url).dead_letters() as letters:
        assert await letters.find() == [record]


async def test_a_dead_letter_that_sqlite_cannot_hold_is_rejected_alone(backend: EmbeddedBackend) -> None:
    good = dead_letter("good")
    bad = dead_letter("bad", id="lone surrogate \udcff")
    async with backend.dead_letters() as letters:
        outcomes = await letters.add([bad, good], deadline=soon())
        assert [type(outcome) for outcome in outcomes] == [Rejection, Confirmation]
        assert outcomes[0].reason is RejectionReason.INVALID  # type: ignore[union-attr]
        assert await letters.find() == [good]


# --- the audit -------------------------------------------------------------------------------------------------------


def by_setting(findings: list[Finding]) -> dict[str, Severity]:
    return {finding.setting: finding.severity for finding in findings}


async def test_an_audit_reports_undeclared_topics_and_groups_and_low_limits(backend: EmbeddedBackend) -> None:
    await declare(backend, topic(retention=timedelta(hours=1), max_message_bytes=100))
    findings = await audited(backend, topic("orders", "g", "mail"), topic("missing"))
    assert by_setting(findings) == {
        "retention": Severity.RISKS,
        "max_message_bytes": Severity.NOTE,
        "group mail": Severity.LOSES,
        "topic": Severity.RISKS,
    }
    assert all(finding.why and finding.fix for finding in findings)


async def test_an_audit_reports_a_missing_file_and_creates_nothing(tmp_path: Path) -> None:
    backend = EmbeddedBackend(f"embedded:///{tmp_path}/broker.db")
    missing, topic_missing = await audited(backend, topic())
    assert (missing.severity, missing.setting, missing.found) == (Severity.LOSES, "file", "missing")
    assert "await app.declare()" in topic_missing.fix
    assert os.listdir(tmp_path) == []
    assert await declared(backend) == await audited(backend) == []


def set_version(path: Path) -> None:
    connection = sqlite3.connect(path)
    connection.execute("PRAGMA user_version = 7")
    connection.close()


@pytest.mark.parametrize(
    ("damage", "setting"),
    [
        (set_version, "user_version"),
        (Path.unlink, "file"),
        (lambda path: path.chmod(0o666), "mode"),
    ],
)
async def test_an_audit_detects_changes_to_the_open_file(
    tmp_path: Path, damage: Callable[[Path], None], setting: str
) -> None:
    path = tmp_path / "broker.db"
    backend = EmbeddedBackend(f"embedded:///{path}")
    await declare(backend)
    async with backend.storage() as storage:
        assert by_setting(list(await storage.audit([topic()]))) == {}
        damage(path)
        assert setting in by_setting(list(await storage.audit([topic()])))


async def test_an_audit_detects_a_connection_that_does_not_sync(file_url: str) -> None:
    backend = EmbeddedBackend(file_url)
    await declare(backend)
    async with backend.storage():
        await backend._database.read(lambda connection: connection.execute("PRAGMA synchronous = OFF").fetchall())
        assert by_setting(await audited(backend, topic())) == {"synchronous": Severity.LOSES}


@pytest.mark.parametrize(
    ("mounts", "found"),
    [
        ("/dev/vda / ext4 rw 0 0\n", None),
        ("/dev/vda / ext4 rw 0 0\nserver:/x /data nfs4 rw 0 0\n", "nfs4"),
        ("/dev/vda / ext4 rw 0 0\ntmpfs /data tmpfs rw 0 0\n", "tmpfs"),
        ("/dev/vda / ext4 rw 0 0\ntmpfs /dat tmpfs rw 0 0\n", None),
        ("tmpfs /data tmpfs rw 0 0\n/dev/vdb /data/disk ext4 rw 0 0\n", None),
    ],
)
async def test_a_volatile_or_network_file_system_is_reported(tmp_path: Path, mounts: str, found: str | None) -> None:
    table = tmp_path / "mounts"
    table.write_text(mounts)
    audit = Audit(Durability.FSYNCED)
    check_file_system(audit, "/data/disk/broker.db", table)
    assert [(finding.found, finding.severity) for finding in audit.findings] == (
        [(found, Severity.LOSES)] if found else []
    )


async def test_an_unreadable_mount_table_is_reported_as_unchecked(tmp_path: Path) -> None:
    audit = Audit(Durability.FSYNCED)
    check_file_system(audit, "/data/broker.db", tmp_path / "missing")
    assert [finding.severity for finding in audit.findings] == [Severity.UNSEEN]


async def test_the_error_for_a_deleted_broker_names_the_file(tmp_path: Path) -> None:
    backend = EmbeddedBackend(f"embedded:///{tmp_path}/broker.db")
    await declare(backend)
    async with backend.storage() as storage:
        for name in os.listdir(tmp_path):
            os.unlink(tmp_path / name)
        with pytest.raises(BrokerUnavailable, match=r"broker\.db"):
            await storage.declare([topic()])
