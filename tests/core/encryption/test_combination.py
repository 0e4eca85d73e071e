"""A serializer, encryption and a claim check on one topic, with batches, upcasts and tenants."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Batch, DeadLetter, Reliamq, Settings, Tenant, outbox
from reliamq.claim_check import ClaimCheck
from reliamq.encryption import Keyring
from reliamq.serializers import Avro, Raw
from reliamq.testing import run

pytestmark = pytest.mark.anyio
KEYS = Keyring({"a": b"k" * 32})
SECRET = b"diagnosis-" + b"measles"
SCHEMA = {
    "type": "record",
    "name": "Scan",
    "fields": [{"name": "number", "type": "long"}, {"name": "image", "type": "bytes"}],
}
TABLES = sa.MetaData()
ARCHIVE = sa.Table("archive", TABLES, sa.Column("number", sa.Integer))


class Scan(BaseModel):
    number: int
    image: bytes


def scan(number: int) -> Scan:
    """Return a scan that goes through the object store if its number is odd."""
    return Scan(number=number, image=b"\xff" + SECRET * (1000 if number % 2 else 1))


def objects_of(app: Reliamq) -> list[Path]:
    folder = Path(str(app.settings.object_store.url).removeprefix("file://"))
    return [path for path in folder.rglob("*") if path.is_file()]


def scans_of(app: Reliamq) -> Any:
    claim_check = ClaimCheck(threshold_bytes=1000)
    return app.topic(
        "scans", Scan, key=lambda scan: "same", serializer=Avro(SCHEMA), encryption=KEYS, claim_check=claim_check
    )


@pytest.mark.full
async def test_batches_of_two_tenants_with_a_dead_letter_and_its_replay(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    app = Reliamq(Settings(), tenants=lambda: [Tenant("acme", schema="acme"), Tenant("bolt", schema="bolt")])
    scans = scans_of(app)
    batch_sizes: list[int] = []
    refused = {("bolt", 3)}

    @app.handler(scans, group="archive", effects="transaction", batch=Batch(size=4))
    async def archive(batch: list[Scan], session: AsyncSession, tenant: Tenant) -> None:
        batch_sizes.append(len(batch))
        for received in batch:
            if received != scan(received.number) or (tenant.name, received.number) in refused:
                raise DeadLetter(repr(received))
            await session.execute(ARCHIVE.insert().values(number=received.number))

    async def archived(tenant: str) -> list[int]:
        async with app.transaction(tenant=tenant) as session:
            return list(await session.scalars(ARCHIVE.select()))

    async with run(app, metadata=TABLES, deliver_twice=True) as stage:
        for tenant in ("acme", "bolt"):
            async with app.transaction(tenant=tenant) as session:
                for number in range(6):
                    outbox.add(session, scans, scan(number), id=f"scan-{number}")
        stored = [message.body for message in stage.outbox]
        await stage.settled()

        (record,) = stage.dead_letters
        assert (await archived("acme"), await archived("bolt")) == ([0, 1, 2, 3, 4, 5], [0, 1, 2, 4, 5])
        assert (record.message.id, record.reason) == ("bolt/scan-3", "DeadLetter")
        assert len(record.message.body) < 1000
        assert max(batch_sizes) > 1

        refused.clear()
        async with app.dead_letters() as dead_letters:
            await dead_letters.replay([record])
        await stage.settled()

        assert await archived("bolt") == [0, 1, 2, 4, 5, 3]
        assert sorted(stage.published(scans), key=lambda scan: scan.number)[::2] == list(map(scan, range(6)))
        assert len(objects_of(app)) == 6
        stored += [path.read_bytes() for path in objects_of(app)]

    assert SECRET not in b"".join([*stored, record.message.body, record.traceback.encode(), caplog.text.encode()])


async def test_an_upcast_gets_the_downloaded_and_decrypted_record() -> None:
    app = Reliamq(Settings())
    scans = scans_of(app)
    scans.upcast(Scan)(lambda record: {**record, "number": record["number"] + 10})
    received: list[Scan] = []

    @app.handler(scans, group="archive", effects="repeatable", batch=Batch(size=2))
    async def archive(batch: list[Scan]) -> None:
        received.extend(batch)

    async with run(app) as stage:
        for number in range(3):
            await stage.publish(scans, scan(number))
        await stage.settled()

    assert received == [scan(10), scan(11), scan(12)]


@pytest.mark.full
@pytest.mark.parametrize("size", [1, 2000])
async def test_a_worker_whose_topic_is_not_yet_encrypted_never_handles_ciphertext(size: int) -> None:
    old = Reliamq(Settings(worker={"unknown_patience": 60}))
    new = Reliamq(Settings())
    claim_check = ClaimCheck(threshold_bytes=1000)
    encrypted = new.topic("files", bytes, serializer=Raw(), encryption=KEYS, claim_check=claim_check)
    plain = old.topic("files", bytes, serializer=Raw(), claim_check=claim_check)
    handled: list[bytes] = []

    @old.handler(plain, group="archive", effects="repeatable", batch=Batch(size=2))
    async def archive(batch: list[bytes]) -> None:
        handled.extend(batch)

    async with run(old) as stage:
        publisher = await stage.add(new)
        for _ in range(2):
            await publisher.publish(encrypted, b"x" * size)
        await stage.advance(seconds=30)
        assert stage.dead_letters == []

        await stage.advance()
        assert (handled, stage.retried, len(stage.dead_letters)) == ([], [], 2)
        assert "add encryption=" in stage.dead_letters[0].reason


async def test_an_encrypted_topic_without_the_claim_check_does_not_reject_a_reference_as_plaintext() -> None:
    old = Reliamq(Settings(worker={"unknown_patience": 2}))
    new = Reliamq(Settings())
    large = new.topic("files", bytes, serializer=Raw(), encryption=KEYS, claim_check=ClaimCheck(threshold_bytes=1000))
    inline = old.topic("files", bytes, serializer=Raw(), encryption=KEYS)
    handled: list[bytes] = []

    @old.handler(inline, group="archive", effects="repeatable")
    async def archive(file: bytes) -> None:
        handled.append(file)

    async with run(old) as stage:
        publisher = await stage.add(new)
        await publisher.publish(large, b"x" * 2000)
        await stage.advance(seconds=1)
        assert stage.dead_letters == []

        await stage.advance()
        assert (handled, stage.retried, len(stage.dead_letters)) == ([], [], 1)
        assert "add claim_check=" in stage.dead_letters[0].reason
