"""Tests a backend that implements `ListsGroups` or `DeletesGroups`: promise S7."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from time import monotonic

import anyio
import pytest

from reliamq.spi import (
    Ack,
    BrokerUnavailable,
    ConfigurationError,
    Confirmation,
    DeletesGroups,
    GroupSpec,
    KeepsCheckpoints,
    ListsGroups,
    Retry,
)
from reliamq.testing.conformance._optional.selection import require
from reliamq.testing.conformance.dead_letters import bury, record_of
from reliamq.testing.harness import MOMENT, PATIENCE, Stage, bodies, promise
from reliamq.testing.proxy import Proxy

__all__ = [
    "test_a_deleted_group_is_gone_and_all_other_groups_keep_their_messages",
    "test_a_deleted_group_loses_its_checkpoint_and_keeps_its_dead_letters",
    "test_a_group_that_is_declared_again_has_no_old_messages_or_retries",
    "test_a_group_with_a_live_consumer_is_not_deleted",
    "test_an_outage_is_not_reported_as_a_topic_without_groups",
    "test_the_groups_of_all_applications_are_listed_by_their_declared_names",
]

RETRY_DELAY = timedelta(seconds=1)


async def _delete_after_close(backend: DeletesGroups, topic: str, group: str) -> None:
    """Delete a group as soon as the broker has noticed that its consumer has left."""
    deadline = monotonic() + PATIENCE.total_seconds()
    while monotonic() < deadline:
        with suppress(ConfigurationError):
            return await backend.delete_group(topic, group)
        await anyio.sleep(0.1)

    return await backend.delete_group(topic, group)


@promise("S7")
async def test_the_groups_of_all_applications_are_listed_by_their_declared_names(stage: Stage) -> None:
    backend = require(stage.make_backend(), ListsGroups)
    similar = replace(stage, topic=f"{stage.topic}.shop")
    missing = f"{stage.topic}-missing"
    await stage.declare("g")
    await replace(stage).declare(GroupSpec("shop.Send_mail-2", start="latest"))  # through another backend object
    await similar.declare("h")

    listings = await backend.list_groups([stage.topic, similar.topic, missing])

    names = {topic: listing.names for topic, listing in listings.items()}
    assert names == {stage.topic: {"g", "shop.Send_mail-2"}, similar.topic: {"h"}, missing: set()}


@promise("S7")
async def test_an_outage_is_not_reported_as_a_topic_without_groups(stage: Stage, kit_proxy: Proxy) -> None:
    require(stage.backend, ListsGroups)
    await stage.declare()

    async with kit_proxy.backend() as backend:
        async with backend.storage() as storage:  # the proxy can cut only a route that was used
            await storage.declare([stage.spec()])

        kit_proxy.cut()
        with suppress(BrokerUnavailable):
            listing = (await require(backend, ListsGroups).list_groups([stage.topic]))[stage.topic]
            assert listing.names == {"g"} or listing.incomplete_reason


@promise("S7")
async def test_a_deleted_group_is_gone_and_all_other_groups_keep_their_messages(stage: Stage) -> None:
    backend = require(stage.make_backend(), DeletesGroups)
    other = replace(stage, topic=f"{stage.topic}-other")
    await backend.delete_group(stage.topic, "g")  # the topic does not exist
    await stage.declare("g", "g.kept")
    await other.declare("g")

    async with stage.backend.publisher() as publisher:

        async def publish(target: Stage, body: bytes) -> None:
            deadline = monotonic() + PATIENCE.total_seconds()
            (outcome,) = await publisher.send([target.message(body, key=b"k")], deadline=deadline)
            assert isinstance(outcome, Confirmation)

        await publish(stage, b"before")
        await publish(other, b"other")
        await backend.delete_group(stage.topic, "g")
        await backend.delete_group(stage.topic, "g")
        await publish(stage, b"after")

    assert bodies(await stage.handle(2, "g.kept")) == [b"before", b"after"]
    assert bodies(await other.handle(1)) == [b"other"]
    if isinstance(backend, ListsGroups):
        listings = await backend.list_groups([stage.topic, other.topic])
        assert listings[stage.topic].names == {"g.kept"}
        assert listings[other.topic].names == {"g"}


@promise("S7")
async def test_a_group_with_a_live_consumer_is_not_deleted(stage: Stage) -> None:
    backend = require(stage.make_backend(), DeletesGroups)

    async with stage.member_for(stage.message(b"first")) as member:
        await member.handle(1)
        with pytest.raises(ConfigurationError):  # the consumer is idle
            await backend.delete_group(stage.topic, "g")

        await stage.publish(stage.message(b"second"))
        (held,) = await member.take(1)
        with pytest.raises(ConfigurationError):
            await backend.delete_group(stage.topic, "g")

        assert held.message.body == b"second"
        assert not await member.settle(Ack(held))


@promise("S7")
async def test_a_deleted_group_loses_its_checkpoint_and_keeps_its_dead_letters(stage: Stage) -> None:
    backend = require(stage.make_backend(), DeletesGroups)
    groups = [(stage.topic, "g"), (stage.topic, "h")]
    await stage.declare("g", "h")
    await bury(stage, record_of(stage.message(b"dead")))
    if isinstance(backend, KeepsCheckpoints):
        async with backend.checkpoints() as checkpoints:
            await checkpoints.write(groups, 7)

    await backend.delete_group(stage.topic, "g")

    async with stage.backend.dead_letters() as dead_letters:
        assert [record.message.body for record in await dead_letters.find(topic=stage.topic, group="g")] == [b"dead"]
    if isinstance(backend, KeepsCheckpoints):
        await stage.declare("g", "h")
        async with backend.checkpoints() as checkpoints:
            assert list(await checkpoints.read(groups)) == [0, 7]


@promise("S7")
async def test_a_group_that_is_declared_again_has_no_old_messages_or_retries(stage: Stage) -> None:
    backend = require(stage.make_backend(), DeletesGroups)
    async with stage.member_for(*[stage.message(key, key=key) for key in (b"a", b"b", b"c")]) as member:
        blocking, delayed, _ = await member.take(3)
        await member.settle(
            Retry(blocking, RETRY_DELAY, keep_order=stage.backend.capabilities.waits_in_order),
            Retry(delayed, RETRY_DELAY, keep_order=False),
        )
    await stage.publish(stage.message(b"unread", key=b"k"))

    await _delete_after_close(backend, stage.topic, "g")
    await stage.declare(GroupSpec("g", start="latest"))

    async with stage.member() as member:
        assert bodies(await stage.drain(member)) == []
        await member.nothing_comes(during=RETRY_DELAY + MOMENT)
