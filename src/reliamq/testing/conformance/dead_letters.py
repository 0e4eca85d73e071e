"""Tests that a backend stores dead letters and replays their messages: promise C5."""

from __future__ import annotations

import time
from contextlib import aclosing
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import anyio
import pytest

from reliamq.spi import Ack, Confirmation, DeadLetterRecord, DeadLetters, Message, PagedDeadLetters
from reliamq.testing.harness import PATIENCE, Stage, bodies, for_group, promise


def record_of(message: Message, *, group: str = "g", reason: str = "ValueError: no") -> DeadLetterRecord:
    """Return a dead letter of `message` for this group and reason."""
    return DeadLetterRecord(message, group, "module.handler", reason, "Traceback …\nline", 3, datetime.now(UTC), "17")


async def bury(stage: Stage, *records: DeadLetterRecord) -> None:
    """Store dead letters, and fail the test unless all are confirmed."""
    async with stage.backend.dead_letters() as dead_letters:
        outcomes = await dead_letters.add(records, deadline=time.monotonic() + PATIENCE.total_seconds())
    assert [type(outcome) for outcome in outcomes] == [Confirmation] * len(records)


@promise("C5")
async def test_a_dead_letter_keeps_the_original_and_why(stage: Stage) -> None:
    message = stage.message(b"\xff\x00", key=b"\x00k", headers={"a": "ü"}, sequence=9)
    record = record_of(message)
    await bury(stage, record)

    async with stage.make_backend().dead_letters() as dead_letters:
        (found,) = await dead_letters.find(topic=stage.topic)

    assert found == replace(record, message=found.message)
    assert replace(found.message, headers={}) == replace(message, headers={})
    assert dict(found.message.headers) == {"a": "ü"}


@promise("C5")
async def test_dead_letters_are_found_by_topic_group_and_id_oldest_first(stage: Stage) -> None:
    messages = [stage.message(b"%d" % number) for number in range(4)]
    await bury(
        stage, *[record_of(message, group="g" if number < 3 else "h") for number, message in enumerate(messages)]
    )

    async with stage.backend.dead_letters() as dead_letters:
        by_group = await dead_letters.find(topic=stage.topic, group="g")
        by_id = await dead_letters.find(message_id=messages[3].id)
        two = await dead_letters.find(topic=stage.topic, limit=2)

    assert [record.message.body for record in by_group] == [b"0", b"1", b"2"]
    assert [record.group for record in by_id] == ["h"]
    assert [record.message.body for record in two] == [b"0", b"1"]


@promise("C5")
async def test_adding_one_again_replaces_it_and_removing_is_final(stage: Stage) -> None:
    message = stage.message()
    await bury(stage, record_of(message, reason="first"))
    await bury(stage, record_of(message, reason="second"))

    async with stage.backend.dead_letters() as dead_letters:
        (found,) = await dead_letters.find(topic=stage.topic)
        assert found.reason == "second"
        assert await dead_letters.remove([found]) == 1
        assert await dead_letters.remove([found]) == 0
        assert list(await dead_letters.find(topic=stage.topic)) == []


@promise("C5")
async def test_removing_a_dead_letter_of_one_group_leaves_the_others(stage: Stage) -> None:
    message = stage.message()
    other = stage.message()
    await bury(stage, record_of(message), record_of(message, group="h"), record_of(other))

    async with stage.backend.dead_letters() as dead_letters:
        (found,) = await dead_letters.find(topic=stage.topic, group="g", message_id=message.id)
        assert await dead_letters.remove([found]) == 1
        left = await dead_letters.find(topic=stage.topic)

    assert [(record.group, record.message.id) for record in left] == [("h", message.id), ("g", other.id)]


@promise("C5")
async def test_one_that_died_again_since_it_was_found_is_not_removed(stage: Stage) -> None:
    first = record_of(stage.message(), reason="first")
    again = replace(first, reason="again", died_at=first.died_at + timedelta(seconds=1))
    await bury(stage, first)

    async with stage.backend.dead_letters() as dead_letters:
        (found,) = await dead_letters.find(topic=stage.topic)
        await bury(stage, again)
        assert await dead_letters.remove([found]) == 0
        (left,) = await dead_letters.find(topic=stage.topic)
        assert left.reason == "again"
        assert await dead_letters.remove([left]) == 1


def _paged(dead_letters: DeadLetters) -> PagedDeadLetters:
    if not isinstance(dead_letters, PagedDeadLetters):
        pytest.skip("the backend has no capability 'PagedDeadLetters'")
    return dead_letters


async def _scanned(paged: PagedDeadLetters, topic: str, group: str | None = None) -> list[DeadLetterRecord]:
    pages = [page async for page in paged.scan(topic=topic, group=group)]
    assert all(0 < len(page) <= 500 for page in pages)
    return sorted((record for page in pages for record in page), key=lambda record: record.died_at)


@promise("C5")
async def test_a_scan_has_the_newest_dead_letters_of_its_group_and_none_that_was_removed(stage: Stage) -> None:
    kept, removed, first = (record_of(stage.message()) for _ in range(3))
    again = replace(first, reason="again", died_at=first.died_at + timedelta(seconds=1))

    async with stage.backend.dead_letters() as dead_letters:
        paged = _paged(dead_letters)
        assert await _scanned(paged, stage.topic) == []
        await bury(stage, kept, removed, first, record_of(kept.message, group="h"))
        await bury(stage, again)
        assert await paged.remove([removed, removed]) == 1

        newest = {record.message.id: record for record in await _scanned(paged, stage.topic, "g")}
        assert list(newest.values()) == list(await dead_letters.find(topic=stage.topic, group="g"))
        assert {name: record.reason for name, record in newest.items()} == {
            kept.message.id: kept.reason,
            first.message.id: "again",
        }


@promise("C5")
async def test_a_scan_misses_none_while_others_remove_and_all_are_removed_with_progress(stage: Stage) -> None:
    now = datetime.now(UTC)  # many records share a timestamp
    records = [
        replace(record_of(stage.message()), died_at=now + timedelta(seconds=number // 300)) for number in range(700)
    ]
    seen: set[str] = set()
    progress: list[int] = []

    async with stage.backend.dead_letters() as dead_letters, stage.make_backend().dead_letters() as other:
        paged = _paged(dead_letters)
        await bury(stage, *records)
        async with anyio.create_task_group() as tasks, aclosing(paged.scan(topic=stage.topic)) as pages:
            seen.update(record.message.id for record in await anext(pages))
            tasks.start_soon(other.remove, records[:100])
            await anyio.sleep(0.5)  # a broker may also block the removal until the scan has ended
            seen.update([record.message.id async for page in pages for record in page])

        assert seen >= {record.message.id for record in records[100:]}
        assert (
            await paged.remove(
                [replace(record, reason="", traceback="") for record in records], progress=progress.append
            )
            == 600
        )
        assert sum(progress) == 700
        assert await _scanned(paged, stage.topic) == []


@promise("C5")
async def test_a_scan_that_is_closed_early_leaves_all_to_the_next_reader(stage: Stage) -> None:
    async with stage.backend.dead_letters() as dead_letters:
        paged = _paged(dead_letters)
        await bury(stage, record_of(stage.message()), record_of(stage.message()))
        async with aclosing(paged.scan(topic=stage.topic)) as pages:
            await anext(pages)

        assert await paged.remove(await _scanned(paged, stage.topic)) == 2


@promise("C5")
async def test_a_replay_reaches_the_group_that_gave_up_and_no_other(stage: Stage) -> None:
    await stage.declare("gave-up", "did-not")
    message = stage.message(b"again", key=b"k")
    await stage.publish(message)
    async with stage.member("gave-up") as failing, stage.member("did-not") as other:
        await failing.handle(1)
        await other.handle(1)

        await stage.publish(for_group(message, "gave-up"))

        (replayed,) = await failing.handle(1)
        assert (replayed.message.id, replayed.attempt) == (message.id, 1)
        await other.nothing_comes()


@promise("C5")
async def test_each_replay_of_the_same_message_is_delivered(stage: Stage) -> None:
    message = stage.message(b"fails again", key=b"k")
    async with stage.member_for(message) as member, stage.backend.publisher() as publisher:
        await member.handle(1)

        for _ in range(3):
            await stage._publish_with(publisher, for_group(message, "g"))

            (replayed,) = await member.handle(1)
            assert (replayed.message.id, replayed.attempt) == (message.id, 1)


@promise("C5")
async def test_a_replay_of_what_is_still_to_be_done_changes_nothing(stage: Stage) -> None:
    stage.require("deduplicates")
    await stage.declare()
    message = stage.message(b"pending")
    await stage.publish(message)
    await stage.publish(for_group(message, "g"))

    async with stage.member() as member:
        assert bodies(await member.handle(1)) == [b"pending"]
        await member.nothing_comes()


@promise("C5")
async def test_a_replay_that_comes_before_the_acknowledgement_of_what_was_given_up_is_delivered(stage: Stage) -> None:
    message = stage.message(b"given up", key=b"k")
    async with stage.member_for(message) as member:
        (first,) = await member.take(1)
        await bury(stage, record_of(message))

        await stage.publish(for_group(message, "g"))
        assert list(await member.settle(Ack(first))) == []

        assert bodies(await member.handle(1)) == [b"given up"]
