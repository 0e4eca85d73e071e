"""Encrypted bodies and references survive a delay, a retry and a replay on each broker."""

from datetime import timedelta

import pytest

from reliamq import Backoff, DeadLetter, Delivery, RetryAfter
from reliamq.claim_check import ClaimCheck
from reliamq.encryption import Keyring
from reliamq.serializers import Raw
from reliamq.settings import ObjectStoreSettings
from tests.backends.all.test_external_topics import letters
from tests.support.broker_app import make_app, running_worker
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.soak]

SECRET = b"diagnosis-" + b"measles"  # in two parts, because stack frames quote the source
BODIES = {"empty": b"", "inline": b"\xff" + SECRET, "stored": b"\xff" + SECRET * 1000}


async def test_the_broker_has_only_ciphertext_and_every_delivery_is_decrypted(broker, topic, tmp_path, caplog):
    folder = tmp_path / "bodies"
    folder.mkdir()
    app = make_app(broker, tmp_path, partitions=1)
    app.settings = app.settings.model_copy(update={"object_store": ObjectStoreSettings(url=folder)})
    keyring = Keyring({"2026-Q1.a": b"k" * 32})
    scans = app.topic(topic, bytes, serializer=Raw(), encryption=keyring, claim_check=ClaimCheck(threshold_bytes=1000))
    replayed = {}

    @app.handler(scans, group="g", effects="repeatable", retry=Backoff(attempts=10))
    async def archive(scan: bytes, delivery: Delivery) -> None:
        if delivery.message.only_group and is_repaired:
            replayed[delivery.message.id] = scan
        elif delivery.failures == 0:
            raise RetryAfter(timedelta(seconds=0.1), keep_order=False)
        else:
            raise DeadLetter(repr(scan))

    is_repaired = False
    async with app, running_worker(app):
        for message_id, body in BODIES.items():
            await scans.publish(body, id=message_id, delay=timedelta(seconds=1))
        dead = await letters(app, topic, len(BODIES))
        assert {letter.reason for letter in dead} == {"DeadLetter"}

        is_repaired = True
        async with app.dead_letters() as queue:
            await queue.replay(dead)
        await eventually(lambda: replayed == BODIES)

    (stored,) = [path.read_bytes() for path in folder.rglob("*") if path.is_file()]
    texts = [caplog.text, *(letter.traceback for letter in dead)]
    assert SECRET not in b"".join([stored, *(letter.message.body for letter in dead), *map(str.encode, texts)])
