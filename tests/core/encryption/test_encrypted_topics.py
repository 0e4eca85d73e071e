"""Encrypted topics from publisher to handler: key rotation, migration, tampering and plaintext leaks."""

from __future__ import annotations

import base64
import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest
from pydantic import BaseModel, field_validator
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, ConfigurationError, Delivery, Reliamq, Settings, Tenant, Topic, outbox
from reliamq.encryption import Keyring, keys
from reliamq.settings import HistorySettings, OutboxSettings
from reliamq.spi import DeadLetterRecord, InvalidMessage
from reliamq.testing import run
from tests.core.topics.support import dead_letters_of
from tests.support.docs import python, titled
from tests.support.local_app import Cancelled, Order, settings, working
from tests.support.tenants import sql
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio
OLD = b"o" * 32
NEW = b"n" * 32
SECRET = "diagnosis-" + "measles"  # in two parts, because stack frames quote the source


class Note(BaseModel):
    text: str
    is_valid: bool = True


class StrictNote(Note):
    __message_type__ = "Note"

    @field_validator("is_valid")
    @classmethod
    def check(cls, is_valid: bool, info: Any) -> bool:
        if not is_valid:
            raise ValueError(info.data["text"])
        return is_valid


class Service:
    """One version of a service that publishes and consumes orders."""

    def __init__(self, keyring: Keyring | None, configured: Settings | None = None, **options: Any) -> None:
        self.app = Reliamq(configured or Settings(), **options)
        self.orders = self.app.topic("orders", Order, Cancelled, key=lambda model: "same", encryption=keyring)
        self.handled: list[int] = []

        @self.app.handler(self.orders, group="billing", effects="repeatable", retry=Backoff(attempts=1))
        async def bill(order: Order) -> None:
            self.handled.append(order.number)

        @self.app.handler(self.orders, group="billing", effects="repeatable")
        async def refund(cancelled: Cancelled) -> None:
            self.handled.append(-cancelled.number)


def embedded_settings(folder: Path, **changes: Any) -> Settings:
    return settings(f"embedded:///{folder}/broker.db", folder, lease=30).model_copy(update=changes)


@asynccontextmanager
async def relaying(app: Reliamq) -> AsyncIterator[None]:
    stop = anyio.Event()
    async with app, anyio.create_task_group() as tasks:
        tasks.start_soon(app.run_relay, stop)
        yield
        stop.set()


@pytest.mark.full
@pytest.mark.parametrize(
    "versions",
    [
        pytest.param(
            [Keyring({"a": OLD}), Keyring({"a": OLD, "b": NEW}), Keyring({"b": NEW, "a": OLD})], id="rotation"
        ),
        pytest.param(
            [None, Keyring({"a": OLD}, plaintext="publish"), Keyring({"a": OLD}, plaintext="accept")], id="migration"
        ),
    ],
)
async def test_a_rolling_deploy_causes_no_dead_letter(tmp_path: Path, versions: list[Keyring | None]) -> None:
    """Each version publishes while the one before and the one after it consume."""
    services = [Service(keyring, embedded_settings(tmp_path)) for keyring in versions]
    handled: list[int] = []
    for service in services:
        service.handled = handled

    async with AsyncExitStack() as stack:
        for service in services:
            await stack.enter_async_context(service.app)

        published = 0
        for consumer, publishers in [(0, (0, 1)), (1, (0, 1, 2)), (2, (0, 1, 2))]:
            stop = anyio.Event()
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(services[consumer].app.run_worker, stop)
                for publisher in publishers * 3:
                    await services[publisher].orders.publish(Order(number=published))
                    published += 1
                await eventually(lambda: len(handled) >= published)  # noqa: B023
                stop.set()

    assert handled == list(range(published))
    assert await dead_letters_of(services[0].app) == []


@pytest.mark.usefixtures("_unhurried_history")
async def test_the_plaintext_is_in_no_file_log_or_dead_letter_and_the_relay_has_no_key(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    day = timedelta(days=1)
    configured = embedded_settings(tmp_path, outbox=OutboxSettings(keep=day), history=HistorySettings(keep=day))
    app = Reliamq(configured)
    relay = Reliamq(configured)
    notes = app.topic("notes", StrictNote, encryption=Keyring({"a": OLD}))
    relay.topic("notes", StrictNote, groups=["ward"], encryption=Keyring.from_file(tmp_path / "absent"))
    lenient = Topic("notes", Note, encryption=Keyring({"a": OLD}))
    seen: list[str] = []

    @app.handler(notes, group="ward", effects="repeatable", retry=Backoff(attempts=2, first=timedelta(0)))
    async def read(note: StrictNote) -> None:
        seen.append(note.text)
        raise LookupError(note.text)

    async with working(app), relaying(relay):
        async with app.transaction() as session:
            outbox.add(session, notes, StrictNote(text=SECRET), id="fails")
            outbox.add(session, lenient, Note(text=SECRET, is_valid=False), id="invalid")
            outbox.add(session, notes, StrictNote(text=SECRET), delay=day)
        records = await dead_letters_of(app, 2)

    stored = b"".join(file.read_bytes() for file in tmp_path.iterdir() if file.is_file())
    assert seen == [SECRET, SECRET]
    assert {record.reason for record in records} == {"LookupError", "Undecodable"}
    assert b"LookupError" in (tmp_path / "database.db").read_bytes()  # the history has recorded the attempts
    assert SECRET.encode() not in stored
    assert SECRET not in caplog.text + repr(records) + "".join(record.traceback for record in records)
    assert {lenient.decode(record.message).text for record in records} == {SECRET}


async def test_a_modified_moved_or_plain_body_becomes_a_dead_letter_with_its_reason(tmp_path: Path) -> None:
    service = Service(Keyring({"a": OLD}), embedded_settings(tmp_path))
    intruder = Service(None, embedded_settings(tmp_path))
    genuine = service.orders.message(Order(number=1), id="genuine")
    of_other_topic = Topic("returns", Order, encryption=Keyring({"a": OLD})).message(Order(number=1), id="topic")
    forged = {
        "modified": (replace(genuine, body=genuine.body[:-1] + bytes([genuine.body[-1] ^ 1])), "cannot be decrypted"),
        "moved": (genuine, "for another message"),
        "acme/other": (replace(genuine, headers={"tenant": "acme"}), "for another message"),
        "type": (replace(service.orders.message(Order(number=1), id="type"), type="Cancelled"), "cannot be decrypted"),
        "topic": (replace(of_other_topic, topic="orders"), "cannot be decrypted"),
        "no-key": (replace(genuine, content_type="application/vnd.reliamq.encrypted"), "no valid key id"),
        "plain": (intruder.orders.message(Order(number=1)), "is not encrypted"),
    }

    async with working(service.app), intruder.app:
        for message_id, (message, _) in forged.items():
            await intruder.app.publish(replace(message, id=message_id))
        await intruder.app.publish(genuine)
        records = await dead_letters_of(service.app, len(forged))
        await eventually(lambda: service.handled)

    assert service.handled == [1]
    for record in records:
        message, reason = forged[record.message.id]
        assert reason in record.reason
        assert (record.message.body, record.attempts) == (message.body, 1)


async def test_a_message_with_an_unknown_key_waits_in_order_until_the_file_has_the_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(keys, "RELOAD_SECONDS", 0)
    old, new = (base64.b64encode(key).decode() for key in (OLD, NEW))
    file = tmp_path / "keys"
    file.write_text(f"a:{old}")
    service = Service(Keyring.from_file(file))

    async with run(service.app) as stage:
        await service.app.publish(Service(Keyring({"b": NEW})).orders.message(Order(number=1)))
        await stage.publish(service.orders, Order(number=2))
        file.write_text("half written")
        await stage.advance(seconds=10)
        assert service.handled == []
        assert caplog.text.count("key 'b' cannot be looked up") == 1

        file.write_text(f"b:{new}\na:{old}")
        await stage.advance()

        assert (service.handled, stage.retried, stage.dead_letters) == ([1, 2], [], [])
        assert stage.published(service.orders) == [Order(number=1), Order(number=2)]
        assert service.orders.message(Order(number=3)).content_type.endswith("key=a")


@pytest.mark.full
async def test_a_key_that_stays_unknown_causes_a_dead_letter_that_can_be_replayed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(keys, "RELOAD_SECONDS", 0)
    known = {"a": OLD}
    service = Service(Keyring(lambda: known), Settings(worker={"unknown_patience": 5}))

    async with run(service.app) as stage:
        await service.app.publish(Service(Keyring({"b": NEW})).orders.message(Order(number=1)))
        await stage.advance()
        (record,) = stage.dead_letters
        assert "encrypted with key 'b', which is not in the function" in record.reason

        known["b"] = NEW
        async with service.app.dead_letters() as queue:
            await queue.replay([record])
        await stage.settled()

    assert service.handled == [1]


@pytest.mark.full
async def test_tenants_long_ids_and_delays() -> None:
    service = Service(Keyring({"a": OLD}), tenants=lambda: [Tenant("acme", schema="acme")])

    async with run(service.app) as stage:
        async with service.app.transaction(tenant="acme") as session:
            outbox.add(session, service.orders, Order(number=1), id="x" * 200)
            outbox.add(session, service.orders, Order(number=2), id="acme/prefixed")
            outbox.add(session, service.orders, Order(number=3), delay=timedelta(hours=1))
        await service.orders.publish(Order(number=4), tenant="acme", delay=timedelta(hours=2))
        assert [service.orders.decode(message).number for message in stage.outbox] == [1, 2, 3]
        await stage.advance()

        assert (service.handled, stage.dead_letters) == ([1, 2, 3, 4], [])


@pytest.mark.full
@pytest.mark.usefixtures("_unhurried_history")
async def test_a_repair_needs_no_key(tmp_path: Path) -> None:
    configured = embedded_settings(tmp_path, outbox=OutboxSettings(keep=timedelta(days=1)))

    def create(keyring: Keyring, broker: str) -> tuple[Reliamq, Topic[Order]]:
        app = Reliamq(configured.model_copy(update={"broker": f"embedded:///{tmp_path}/{broker}"}))
        orders = app.topic("orders", Order, encryption=keyring)

        @app.handler(orders, group="billing", effects="transaction")
        async def bill(order: Order, session: AsyncSession) -> None:
            handled.append(order.number)

        return app, orders

    handled: list[int] = []
    app, orders = create(Keyring({"a": OLD}), "lost.db")
    async with relaying(app):
        async with app.transaction() as session:
            outbox.add(session, orders, Order(number=1))
        await eventually(lambda: sql(configured.database, "SELECT 1 FROM reliamq_outbox_sent"))

    operator, _ = create(Keyring.from_env("ABSENT_KEYS"), "new.db")
    await operator.declare()
    await operator.reconcile(repair=True)
    async with working(create(Keyring({"a": OLD}), "new.db")[0]):
        await eventually(lambda: handled == [1])


@pytest.mark.full
async def test_a_handler_cannot_republish_the_decrypted_message() -> None:
    service = Service(Keyring({"a": OLD}))
    errors: list[str] = []

    @service.app.handler(service.orders, group="forwarder", effects="repeatable")
    async def forward(order: Order, delivery: Delivery) -> None:
        with pytest.raises(InvalidMessage) as raised:
            await service.app.publish(replace(delivery.message, id="copy"))
        errors.append(raised.value.detail)

    async with run(service.app) as stage:
        await stage.publish(service.orders, Order(number=1))
        await stage.settled()

    assert len(errors) == 1
    assert "the topic is encrypted, but this message is not" in errors[0]


@pytest.mark.full
async def test_only_a_replay_may_send_plaintext_to_one_group() -> None:
    """A handler sees `only_group` on a replayed message, so that attribute does not exempt its own messages."""
    service = Service(Keyring({"a": OLD}, plaintext="accept"))
    plain = Service(None).orders.message(Order(number=1))

    async with run(service.app) as stage:
        with pytest.raises(InvalidMessage, match="the topic is encrypted, but this message is not"):
            await service.app.publish(replace(plain, only_group="billing"))

        async with service.app.dead_letters() as queue:
            await queue.replay([DeadLetterRecord(plain, "billing", "bill", "failed", "", 1, plain.time, "1")])
        await stage.settled()

    assert service.handled == [1]


@pytest.mark.full
async def test_a_worker_without_keys_does_not_start(tmp_path: Path) -> None:
    service = Service(Keyring.from_env("ABSENT_KEYS"), embedded_settings(tmp_path))

    async with service.app:
        with anyio.fail_after(TIMEOUT_SECONDS), pytest.raises(ConfigurationError, match="ABSENT_KEYS: it is not set"):
            await service.app.run_worker(anyio.Event())


@pytest.mark.full
def test_the_program_of_the_guide(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATIENTS_KEYS", "test:" + "A" * 43)
    (tmp_path / "program.py").write_text(titled("guides/encryption.md", "encrypted_patients.py"))

    assert python(tmp_path, "program.py") == "measles\n"
    assert not any(b"measles" in file.read_bytes() for file in tmp_path.glob("patients.db*") if file.is_file())
