"""Tests that a backend declares and audits topics (S1–S3), and that each group receives the right messages (C9)."""

from __future__ import annotations

import time
from datetime import timedelta

import anyio

from reliamq.spi import Confirmation, Durability, GroupSpec, Release, Severity
from reliamq.testing.harness import MOMENT, PATIENCE, MakeBackend, Stage, bodies, promise


@promise("S1")
async def test_declaring_again_and_at_the_same_time_changes_nothing(stage: Stage) -> None:
    await stage.declare()
    await stage.publish(stage.message(b"kept"))
    async with anyio.create_task_group() as tasks:
        for _ in range(5):
            tasks.start_soon(stage.declare)

    assert bodies(await stage.handle(1)) == [b"kept"]


@promise("S1")
async def test_declaring_otherwise_is_a_finding_and_weakens_nothing(stage: Stage) -> None:
    await stage.declare("g", max_message_bytes=2000)

    findings = await stage.declare("g", max_message_bytes=10)

    assert any(finding.setting == "max_message_bytes" for finding in findings), findings
    await stage.publish(stage.message(b"x" * 1500))


@promise("S2")
async def test_an_audit_says_what_is_missing_and_creates_nothing(stage: Stage) -> None:
    async with stage.backend.storage() as storage:
        first = await storage.audit([stage.spec("g")])
        second = await storage.audit([stage.spec("g")])

    for findings in (first, second):
        missing = [finding for finding in findings if finding.severity in (Severity.LOSES, Severity.RISKS)]
        assert any(stage.topic in finding.subject for finding in missing), findings
        assert all(finding.why and finding.fix and finding.required for finding in missing)


@promise("S3")
async def test_asking_for_more_durability_than_there_is_is_a_finding_that_loses_messages(stage: Stage) -> None:
    best = stage.backend.capabilities.durability
    stronger = [durability for durability in Durability if durability > best]
    await stage.declare(durability=best)
    async with stage.backend.storage() as storage:
        for asked in stronger:
            findings = await storage.audit([stage.spec(durability=asked)])
            assert any(finding.severity is Severity.LOSES for finding in findings), asked


@promise("C9")
async def test_each_group_gets_every_message_and_members_share_them(stage: Stage) -> None:
    await stage.declare("one", "two")
    await stage.publish(*stage.numbered(30))

    async with stage.member("one") as first, stage.member("one") as second, stage.member("two") as other:
        shared = bodies(await first.handle(10)) + bodies(await second.handle(20))
        assert sorted(map(int, shared)) == list(range(30))
        assert sorted(int(body) for body in bodies(await other.handle(30))) == list(range(30))


@promise("C9")
async def test_a_new_group_starts_at_the_earliest_message_that_is_kept(stage: Stage) -> None:
    stage.require("keeps_finished")
    await stage.declare("old", retention=timedelta(hours=1))
    await stage.publish(*stage.numbered(5, key=b"k"))
    await stage.handle(5, "old")

    await stage.declare("old", "new", retention=timedelta(hours=1))

    assert bodies(await stage.handle(5, "new")) == [b"0", b"1", b"2", b"3", b"4"]


@promise("C9")
async def test_a_group_that_starts_at_the_latest_gets_only_what_comes_after_it(stage: Stage) -> None:
    await stage.declare("old")
    await stage.publish(stage.message(b"before"))

    await stage.declare("old", GroupSpec("new", "latest"))
    await stage.publish(stage.message(b"after"))

    async with stage.member("new") as member:
        assert bodies(await member.handle(1)) == [b"after"]
        await member.nothing_comes()


@promise("C9")
async def test_an_open_publisher_reaches_a_group_that_another_application_has_just_declared(stage: Stage) -> None:
    await stage.declare("old")
    async with stage.backend.publisher() as publisher:
        await stage._publish_with(publisher, stage.message(b"before", key=b"k"))

        async with stage.make_backend().storage() as storage:
            await storage.declare([stage.spec(GroupSpec("new", "latest"))])
        await stage._publish_with(publisher, stage.message(b"after", key=b"k"))

    assert bodies(await stage.handle(1, "new")) == [b"after"]
    assert bodies(await stage.handle(2, "old")) == [b"before", b"after"]


@promise("C9")
async def test_retention_removes_nothing_that_a_group_has_not_finished(stage: Stage) -> None:
    await stage.declare("slow", "quick", retention=timedelta(seconds=0.1))
    await stage.publish(*stage.numbered(6))
    async with stage.member("slow") as slow, stage.member("quick") as quick:
        held = await slow.take(2)
        await quick.handle(6)
        for number in range(6, 10):  # a broker may enforce retention only when there is activity
            await anyio.sleep(0.3)
            await stage.publish(stage.message(b"%d" % number))
            await quick.handle(1)

        await slow.settle(*[Release(delivery) for delivery in held])
        assert sorted(int(body) for body in bodies(await slow.handle(10))) == list(range(10))


@promise("C9")
async def test_finished_messages_are_removed_after_the_retention(stage: Stage) -> None:
    groups = ["g"]
    trim_period = 4 * PATIENCE  # a backend may trim only once a minute
    deadline = time.monotonic() + trim_period.total_seconds()
    is_last_check = False
    await stage.declare(retention=MOMENT)
    await stage.publish(*stage.numbered(250, key=b"k"))  # a broker may remove only whole blocks of messages
    async with stage.member() as member:
        received = await member.handle(250)
        while b"0" in bodies(received):
            assert not is_last_check, "a new group still receives a message whose retention has expired"
            # Each new group prevents trimming until it has caught up, so a whole period precedes the last check
            is_last_check = time.monotonic() > deadline
            pause = trim_period if is_last_check else 3 * MOMENT * len(groups)
            await member.nothing_comes(during=pause)  # a backend may trim only in its consumers
            groups.append(f"new-{len(groups)}")
            await stage.declare(*groups, retention=MOMENT)
            async with stage.member(groups[-1]) as new:
                received = await stage.drain(new)
            await stage.drain(member)


@promise("C9")
async def test_a_full_broker_can_be_drained_and_takes_messages_again(make_small_backend: MakeBackend) -> None:
    stage = Stage(make_small_backend)
    body = bytes(50_000)
    confirmed = 0
    await stage.declare(retention=MOMENT)
    async with stage.backend.publisher() as publisher:

        async def is_taken() -> bool:
            (outcome,) = await publisher.send([stage.message(body, key=b"k")], deadline=time.monotonic() + 5)
            return isinstance(outcome, Confirmation)

        while confirmed < 1000 and await is_taken():
            confirmed += 1
        assert 0 < confirmed < 1000, "the broker must take some messages, and then be full"
        async with stage.member() as member:
            await member.handle(confirmed)
            with anyio.fail_after(4 * PATIENCE.total_seconds()):
                while not await is_taken():
                    await member.receive(wait=MOMENT)
