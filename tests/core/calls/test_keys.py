"""`IdempotencyKey` identifies a message in a group, and its derivation never changes (I6)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from pydantic import BaseModel

from reliamq import Delivery, IdempotencyKey, Message, Plain, Reliamq, Settings
from reliamq.testing import run
from reliamq.topics import type_name


class Charge(BaseModel):
    cents: int = 0


def key_of(
    *,
    topic: str = "charges",
    group: str = "payments",
    type: str = "charge",
    id: str = "charge-1",
    headers: Mapping[str, str] = {},
    external: Plain | None = None,
    **delivered: object,
) -> IdempotencyKey:
    """Return the argument that a handler gets for such a message."""
    app = Reliamq(Settings())

    @app.handler(app.topic(topic, Charge, external=external), group=group, effects="repeatable")
    def handle(charge: Charge, key: IdempotencyKey) -> None: ...

    sent = Message(id=id, topic=topic, type=type, source="test", body=b"{}", time=datetime.now(UTC), headers=headers)
    delivery = replace(Delivery(sent, group, "0", "receipt"), **delivered)
    return app.handlers[0].arguments({})(Charge(), delivery, None)["key"]


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, "f409cfa8-2d8f-55ce-9d9f-54d683548f7b"),
        ({"id": "acme/charge-1", "headers": {"tenant": "acme"}}, "cc4870e1-6d36-5d9a-b598-d38f6701b654"),
        ({"id": 'Bücher "1" 😀'}, "db58fde1-f4e1-527f-9505-33fc9a528c73"),
        ({"external": Plain(), "type": "AnyClassName"}, "6ac2fe21-6d86-5a01-b247-eef306112cc3"),
    ],
)
def test_the_derivation_is_that_of_every_earlier_release(fields: dict, expected: str) -> None:
    """Never change these values: a message that is retried across an upgrade would be charged twice."""
    key = key_of(**fields)

    assert key == expected
    assert type(key) is IdempotencyKey


def test_each_part_of_the_identity_changes_the_key_and_parts_do_not_run_together() -> None:
    keys = [
        key_of(),
        key_of(topic="refunds"),
        key_of(group="audit"),
        key_of(type="refund"),
        key_of(id="charge-2"),
        key_of(headers={"tenant": "acme"}),
        key_of(type="a/b", id="c"),
        key_of(type="a", id="b/c"),
    ]

    assert len(set(keys)) == len(keys)


def test_the_attempt_the_position_and_other_headers_do_not_change_the_key() -> None:
    assert key_of(headers={"traceparent": "x"}, position="7", failures=3, crashes=1, redelivered=True) == key_of()


@pytest.mark.anyio
async def test_a_batch_handler_takes_one_key_for_each_message() -> None:
    app = Reliamq(Settings())
    charges = app.topic("charges", Charge)
    keys: dict[int, str] = {}

    @app.handler(charges, group="payments", effects="repeatable")
    async def handle(batch: list[Charge], batch_keys: list[IdempotencyKey]) -> None:
        keys.update(zip([charge.cents for charge in batch], batch_keys, strict=True))

    async with run(app) as stage:
        for cents in range(3):
            await stage.publish(charges, Charge(cents=cents), id=f"charge-{cents}")
        await stage.settled()

    assert keys == {cents: key_of(type=type_name(Charge), id=f"charge-{cents}") for cents in range(3)}
