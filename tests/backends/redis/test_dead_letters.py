"""Dead letters on Redis, beyond the conformance suite (C5)."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import timedelta

import anyio
import pytest

from reliamq.spi import Confirmation, InDoubt, Rejection, RejectionReason
from reliamq_redis.catalog.dead_letters import open_dead_letters
from reliamq_redis.publisher import open_publisher
from reliamq_redis.settings import RedisSettings
from tests.backends.redis.helpers import (
    REPLY_MARGIN_SECONDS,
    add_until_confirmed,
    bodies,
    deadline_in,
    declare,
    drain,
    make_message,
    record_of,
)
from tests.backends.redis.versions import on_every_version
from tests.support.servers.proxy import Proxy
from tests.support.servers.redis import RedisServers
from tests.support.timeouts import TIMEOUT_SECONDS

pytestmark = pytest.mark.anyio

MAX_HEADERS = 3_490  # the documented limit

# --- Content --------------------------------------------------------------------------------------------------------


@pytest.mark.full
async def test_a_dead_letter_with_the_maximum_of_headers_and_a_huge_traceback_is_stored_completely(
    settings: RedisSettings, topic: str
) -> None:
    headers = {f"header {number}": "ä" for number in range(MAX_HEADERS)}
    original = make_message(topic, "body", headers=headers)
    async with open_publisher(settings) as publisher:
        (outcome,) = await publisher.send([original], deadline=deadline_in(TIMEOUT_SECONDS))
        assert isinstance(outcome, Confirmation)
    record = record_of(topic, "", message=original, reason="ü" * 50_000, traceback="é\n" * 500_000)
    async with open_dead_letters(settings) as dead_letters:
        (outcome,) = await dead_letters.add([record], deadline=deadline_in(TIMEOUT_SECONDS))
        assert isinstance(outcome, Confirmation)
        (found,) = await dead_letters.find(topic=topic)

    assert (found.message.body, dict(found.message.headers)) == (b"body", headers)
    assert (found.reason, found.traceback) == (record.reason, record.traceback)
    (stored,) = await drain(settings, topic, 1)
    assert dict(stored.headers) == headers


async def test_binary_data_is_preserved_and_lone_surrogates_are_escaped(settings: RedisSettings, topic: str) -> None:
    original = make_message(topic, "", key=None, headers={"ü": "a\x00b", "": "", "reliamq-attempts": "9"})
    original = replace(original, body=bytes(range(256)), key=b"\xff\x00", id="id {with} %7B \x00 ☃")
    texts = {"reason": "half \ud83d a character", "traceback": "line\r\n\x00\t\x1b[31m ☃ \udcff", "handler": "h"}
    record = record_of(topic, "", message=original, **texts)
    async with open_dead_letters(settings) as dead_letters:
        (outcome,) = await dead_letters.add([record], deadline=deadline_in(TIMEOUT_SECONDS))
        assert isinstance(outcome, Confirmation)
        (found,) = await dead_letters.find(topic=topic, message_id=original.id)

    assert replace(found.message, headers={}) == replace(original, headers={})
    assert dict(found.message.headers) == dict(original.headers)
    assert found.reason == "half \\ud83d a character"
    assert found.traceback == "line\r\n\x00\t\x1b[31m ☃ \\udcff"


async def test_an_external_entry_can_be_dead_lettered(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    """C5 C11: the message has no type, and an id that the worker gave it."""
    with servers.client(servers.primary) as primary:
        primary.xadd(f"reliamq:{{{topic}/0}}", {"data": b"\xff", "colour": "red"})
    (external,) = await drain(settings, topic, 1)
    async with open_dead_letters(settings) as dead_letters:
        await dead_letters.add([record_of(topic, "", message=external)], deadline=deadline_in(TIMEOUT_SECONDS))
        (found,) = await dead_letters.find(topic=topic)
        assert replace(found.message, headers={}) == replace(external, headers={})
        assert dict(found.message.headers) == dict(external.headers)
        assert await dead_letters.remove([found]) == 1


async def test_identical_external_entries_become_separate_dead_letters(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    with servers.client(servers.primary) as primary:
        for _ in range(3):
            primary.xadd(f"reliamq:{{{topic}/0}}", {"data": "{}", "colour": "red"})
    async with open_dead_letters(settings) as dead_letters:
        records = [record_of(topic, "", message=entry) for entry in await drain(settings, topic, 3)]
        await dead_letters.add(records, deadline=deadline_in(TIMEOUT_SECONDS))
        assert await dead_letters.remove([(await dead_letters.find(topic=topic))[0]]) == 1
        assert len(await dead_letters.find(topic=topic)) == 2


async def test_a_binary_field_in_an_external_entry_does_not_prevent_delivery(
    servers: RedisServers, settings: RedisSettings, topic: str
) -> None:
    event = {"id": "1", "type": "Order", "source": "go", "time": "2026-01-01T00:00:00Z", "data": "{}"}
    with servers.client(servers.primary) as primary:
        primary.xadd(f"reliamq:{{{topic}/0}}", {**event, "trace": b"\xff\x01", b"\xfe": "odd"})
    (received,) = await drain(settings, topic, 1)
    assert (received.type, received.source, received.body) == ("Order", "go", b"{}")
    assert received.headers == {"trace": "\\xff\x01", "\\xfe": "odd"}


async def test_an_invalid_dead_letter_is_rejected_and_the_rest_of_its_batch_is_stored(
    settings: RedisSettings, topic: str
) -> None:
    wrong = record_of(topic, "wrong", message=make_message(topic, "wrong", headers={"h": "\ud800"}))
    async with open_dead_letters(settings) as dead_letters:
        batch = [record_of(topic, "good"), wrong, record_of(topic, "also")]
        good, bad, also = await dead_letters.add(batch, deadline=deadline_in(TIMEOUT_SECONDS))
        found = await dead_letters.find(topic=topic)

    assert isinstance(bad, Rejection)
    assert bad.reason is RejectionReason.INVALID
    assert [type(outcome) for outcome in (good, also)] == [Confirmation] * 2
    assert [record.message.body for record in found] == [b"good", b"also"]


async def test_a_repeated_dead_letter_replaces_the_earlier_record(settings: RedisSettings, topic: str) -> None:
    """No field of the earlier record remains."""
    first = record_of(topic, "first", reason="first", traceback="a traceback")
    first = replace(first, message=replace(first.message, headers={"only": "at first"}))
    other = record_of(topic, "other")
    again = replace(
        first, message=replace(first.message, headers={}), reason="again", died_at=other.died_at + timedelta(seconds=1)
    )
    async with open_dead_letters(settings) as dead_letters:
        await dead_letters.add([first, other, again], deadline=deadline_in(TIMEOUT_SECONDS))
        found = await dead_letters.find(topic=topic)

    assert [record.message.body for record in found] == [b"other", b"first"]
    assert (found[1].reason, dict(found[1].message.headers)) == ("again", {})


# --- Many dead letters ----------------------------------------------------------------------------------------------


async def test_dead_letters_are_filtered_and_removed_across_pages(settings: RedisSettings, topic: str) -> None:
    other = await declare(settings, "g")
    async with open_dead_letters(settings) as dead_letters:
        for start in range(0, 450, 150):
            records = [
                record_of(topic if number % 10 else other, f"{number}", group="h" if number % 3 else "g")
                for number in range(start, start + 150)
            ]
            outcomes = await dead_letters.add(records, deadline=deadline_in(TIMEOUT_SECONDS))
            assert {type(outcome) for outcome in outcomes} == {Confirmation}
        first = await dead_letters.find(topic=topic, limit=2)
        everything = await dead_letters.find(topic=topic, limit=10_000)
        of_group = await dead_letters.find(topic=topic, group="h", limit=10_000)
        (by_id,) = await dead_letters.find(message_id=everything[300].message.id)
        assert [record.message.body for record in first] == [b"1", b"2"]
        assert [record.message.body for record in everything] == [b"%d" % n for n in range(450) if n % 10]
        assert [record.message.body for record in of_group] == [b"%d" % n for n in range(450) if n % 10 and n % 3]
        assert by_id.message.body == everything[300].message.body
        assert await dead_letters.remove(everything) == len(everything) == 405
        assert list(await dead_letters.find(topic=topic)) == []
        assert await dead_letters.remove(await dead_letters.find(topic=other, limit=10_000)) == 45


async def test_concurrent_readers_each_see_all_dead_letters(settings: RedisSettings, topic: str) -> None:
    async with open_dead_letters(settings) as dead_letters:
        await dead_letters.add(
            [record_of(topic, f"{number}") for number in range(20)], deadline=deadline_in(TIMEOUT_SECONDS)
        )
        found = await asyncio.gather(*[dead_letters.find(topic=topic) for _ in range(6)])

    assert [len(records) for records in found] == [20] * 6


@pytest.mark.full
async def test_groups_can_add_dead_letters_concurrently_through_one_store(settings: RedisSettings, topic: str) -> None:
    async with open_dead_letters(settings) as dead_letters:
        await dead_letters.add([record_of(topic, "before", group="g0")], deadline=deadline_in(TIMEOUT_SECONDS))
        batches = [[record_of(topic, f"{batch}-{n}", group=f"g{batch}") for n in range(5)] for batch in range(40)]
        outcomes = await asyncio.gather(
            *[dead_letters.add(batch, deadline=deadline_in(TIMEOUT_SECONDS)) for batch in batches]
        )
        assert {type(outcome) for batch in outcomes for outcome in batch} == {Confirmation}
        assert len(await dead_letters.find(topic=topic, limit=1_000)) == 201


# --- Failures -------------------------------------------------------------------------------------------------------


@on_every_version
async def test_an_unreplicated_dead_letter_is_in_doubt_and_a_retry_does_not_duplicate_it(
    servers: RedisServers, settings: RedisSettings, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reliamq_redis.catalog.dead_letters.REPLY_MARGIN_SECONDS", REPLY_MARGIN_SECONDS)
    record = record_of(topic, "one")
    async with open_dead_letters(settings) as dead_letters:
        servers.replica.pause()
        try:
            (outcome,) = await dead_letters.add([record], deadline=deadline_in(REPLY_MARGIN_SECONDS + 0.5))
            assert isinstance(outcome, InDoubt)
            assert "0 of 1 replicas" in outcome.detail
        finally:
            servers.replica.resume()
        (outcome,) = await dead_letters.add([record], deadline=deadline_in(TIMEOUT_SECONDS))
        assert isinstance(outcome, Confirmation)
        assert await dead_letters.find(topic=topic) == [replace(record, message=record.message)]


@pytest.mark.parametrize("how", ["replies lost", "blackholed"])
@pytest.mark.full
async def test_adding_ends_at_the_deadline_on_a_silent_connection_and_then_recovers(
    settings: RedisSettings, proxied: RedisSettings, proxy: Proxy, topic: str, how: str
) -> None:
    proxied = proxied.model_copy(update={"request_timeout_seconds": 300})  # only the deadline can end the wait
    async with open_dead_letters(proxied) as dead_letters:
        if how == "replies lost":
            await dead_letters.add([record_of(topic, "before")], deadline=deadline_in(TIMEOUT_SECONDS))
            proxy.drop("down")
        else:
            proxy.blackhole()
        record = record_of(topic, "one")
        with anyio.fail_after(TIMEOUT_SECONDS):
            (outcome,) = await dead_letters.add([record], deadline=deadline_in(1))
        assert isinstance(outcome, InDoubt if how == "replies lost" else Rejection)
        proxy.heal()
        (outcome,) = await dead_letters.add([record], deadline=deadline_in(TIMEOUT_SECONDS))
        assert isinstance(outcome, Confirmation)
    async with open_dead_letters(settings) as dead_letters:
        assert bodies([record.message for record in await dead_letters.find(topic=topic)])[b"one"] == 1


@pytest.mark.full
async def test_dead_letters_survive_a_restart_of_the_primary(
    breakable: RedisServers, settings: RedisSettings, topic: str
) -> None:
    async with open_dead_letters(settings) as dead_letters:
        await add_until_confirmed(dead_letters, record_of(topic, "0"))
        await anyio.to_thread.run_sync(breakable.primary.kill)
        await anyio.to_thread.run_sync(breakable.start)
        await add_until_confirmed(dead_letters, record_of(topic, "1"))
        found = await dead_letters.find(topic=topic)

    assert {record.message.body for record in found} == {b"0", b"1"}
