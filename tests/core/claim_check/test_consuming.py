"""A worker verifies each body, and reads only from its own store, regardless of the reference."""

import logging
from dataclasses import replace
from hashlib import sha256

import pytest

from reliamq import Reliamq, Settings
from reliamq.claim_check import ClaimCheck
from reliamq.testing import run
from tests.core.claim_check.support import LARGE, THRESHOLD, Billing, Invoice, invoice, objects_in
from tests.support.tiers import soak
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio

REFERENCE_TYPE = "application/vnd.reliamq.claim-check"


@pytest.mark.full
@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (lambda path: path.unlink(), "does not exist"),
        (lambda path: path.write_bytes(b"{}"), "has 2 bytes"),
        (lambda path: path.write_bytes(path.read_bytes().replace(b"x", b"y", 1)), "does not have the SHA-256"),
    ],
    ids=["missing", "truncated", "changed"],
)
async def test_a_damaged_object_becomes_a_dead_letter_that_can_be_replayed(billing, bodies, damage, reason):
    async with billing.app:
        await billing.invoices.publish(invoice(1))
        (stored,) = objects_in(bodies)
        original = stored.read_bytes()
        damage(stored)

        async with billing.running(relay=False):
            (letter,) = await billing.wait_for_dead_letters()
            assert reason in letter.reason
            assert billing.handled == []

            stored.write_bytes(original)
            await billing.replay()
            await eventually(lambda: billing.handled == [invoice(1)])


async def test_a_message_cannot_name_another_location(billing, bodies, tmp_path):
    body = invoice(1).model_dump_json().encode()
    digest = sha256(body).hexdigest()
    for folder in (tmp_path, bodies, bodies / "other", bodies / "invoices" / "tenant-acme"):
        folder.mkdir(parents=True, exist_ok=True)
        (folder / digest).write_bytes(body)

    def reference(name, **headers):
        text = f"sha256={name} size={len(body)} content-type=application/json"
        message = billing.invoices.message(Invoice(), headers=headers)
        return replace(message, body=text.encode(), content_type=REFERENCE_TYPE)

    messages = [
        reference(f"../{digest}"),
        reference(f"../other/{digest}"),
        reference(f"{tmp_path}/{digest}"),
        reference(f"s3://other/{digest}"),
        reference(digest, tenant="acme/../../other"),
        reference(digest, tenant="globex"),
        reference(digest),
    ]
    async with billing.app, billing.running(relay=False):
        for message in [*messages, reference(digest, tenant="acme")]:
            await billing.app.publish(message)
        await eventually(lambda: billing.handled)
        letters = await billing.wait_for_dead_letters(len(messages))

    assert {letter.message.id for letter in letters} == {message.id for message in messages}
    assert billing.handled == [invoice(1)]


@pytest.mark.parametrize("name", ["..", "a\\b%2F", "счета"])
async def test_any_topic_name_stays_inside_the_store(tmp_path, bodies, name):
    app = Reliamq(Settings(broker=f"embedded:///{tmp_path}/broker.db", object_store={"url": bodies.as_uri()}))
    topic = app.topic(name, Invoice, groups=["archive"], claim_check=ClaimCheck(threshold_bytes=0))
    async with app:
        await topic.publish(Invoice())

    (stored,) = objects_in(bodies)
    assert stored.parent == bodies / f"topic-{sha256(name.encode()).hexdigest()[:32]}"


@pytest.mark.full
async def test_a_body_over_the_maximum_is_not_downloaded(tmp_path, stub):
    producer = Billing(tmp_path, stub.settings)
    async with producer.app:
        await producer.invoices.publish(invoice(1))

    consumer = Billing(tmp_path, stub.settings, claim_check=ClaimCheck(threshold_bytes=THRESHOLD, max_body_bytes=LARGE))
    async with consumer.app, consumer.running(relay=False):
        (letter,) = await consumer.wait_for_dead_letters()

    assert f"over the claim check's max_body_bytes of {LARGE}" in letter.reason
    assert stub.count("GET") == 0


@pytest.mark.full
@pytest.mark.parametrize(
    "error",
    [
        (404, "<Code>NoSuchBucket</Code>"),
        (429, ""),
        *soak((403, "<Code>ExpiredToken</Code>"), (503, "<Code>SlowDown</Code>")),
    ],
    ids=["no bucket", "throttled", "denied", "overloaded"],
)
async def test_a_failing_store_makes_the_key_wait_without_an_attempt(tmp_path, stub, caplog, error):
    billing = Billing(tmp_path, stub.settings)
    async with billing.app:
        await billing.invoices.publish(invoice(1))
        await billing.invoices.publish(invoice(2, size=10))
        stub.error = error

        async with billing.running(relay=False):
            await eventually(lambda: "cannot download the body" in caplog.text)
            await billing.invoices.publish(invoice(3, size=10, account="bob"))
            await eventually(lambda: billing.handled)

            stub.error = None
            await eventually(lambda: len(billing.handled) == 3)

    assert [message.number for message in billing.handled] == [3, 1, 2]
    assert [delivery.attempt for delivery in billing.deliveries] == [1, 1, 1]


@pytest.mark.full
async def test_a_missing_directory_is_an_outage_and_is_not_recreated(billing, bodies, caplog):
    async with billing.app:
        await billing.invoices.publish(invoice(1))
        await billing.add(invoice(2))
        unmounted = bodies.rename(bodies.with_name("unmounted"))

        async with billing.running():
            await eventually(
                lambda: "cannot download the body" in caplog.text and "cannot upload a body" in caplog.text
            )
            assert not bodies.exists()
            unmounted.rename(bodies)
            await eventually(lambda: billing.handled == [invoice(1), invoice(2)])


@pytest.mark.full
async def test_a_consumer_without_the_claim_check_waits_for_a_deployment_and_then_dead_letters(tmp_path, caplog):
    producer = Reliamq(Settings())
    invoices = producer.topic(
        "invoices", Invoice, key=lambda message: message.account, claim_check=ClaimCheck(threshold_bytes=100)
    )
    consumer = Billing(tmp_path, {}, claim_check=None, worker={"unknown_patience": "5s"})

    async with run(consumer.app) as stage:
        await stage.add(producer)
        with caplog.at_level(logging.WARNING):
            await invoices.publish(invoice(1))
            await invoices.publish(invoice(2, size=1))
            await stage.advance(seconds=4)
        assert (consumer.handled, stage.dead_letters, stage.retried) == ([], [], [])
        assert "does not know the option 'claim_check'" in caplog.text

        await stage.advance(seconds=2)
        (letter,) = stage.dead_letters

    assert "add claim_check=ClaimCheck() to the topic, then replay" in letter.reason
    assert consumer.handled == [invoice(2, size=1)]
