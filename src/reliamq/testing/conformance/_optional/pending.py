"""Tests a backend that implements `ListsPending` or `ScansPending`: promise S4."""

from __future__ import annotations

from time import monotonic

import anyio

from reliamq.spi import Ack, KeepsMetadata, ListsPending, Message, PendingListing, Retry, ScansPending
from reliamq.testing.conformance._optional.selection import require
from reliamq.testing.harness import HOUR, PATIENCE, Stage, promise

__all__ = [
    "test_a_scan_fills_the_listing_of_its_caller_and_obeys_its_limit",
    "test_only_non_blocking_retries_are_listed_as_deferred",
    "test_the_pending_listing_covers_every_unfinished_message",
]


async def _await_listing(stage: Stage, *unfinished: Message) -> PendingListing:
    """Poll until no finished message is listed. No listing on the way may miss an unfinished one."""
    backend = require(stage.make_backend(), ListsPending)
    expected = {message.id for message in unfinished}
    deadline = monotonic() + PATIENCE.total_seconds()

    while True:
        listings = await backend.list_pending([(stage.topic, "g"), (stage.topic, "undeclared")])
        assert listings.keys() == {(stage.topic, "g")}

        listing = listings[stage.topic, "g"]
        if not isinstance(listing, str):
            missed = expected - listing.ids
            assert listing.unlisted or len(missed) <= listing.unlisted_retries, f"{listing} misses {missed}"
            assert listing.max_unlisted is None or len(missed) <= listing.max_unlisted, f"{listing} misses {missed}"
            assert listing.retrying_ids <= listing.ids
            if listing.ids <= expected:
                return listing

        assert monotonic() < deadline, f"expected {expected}, but the listing is: {listing}"
        await anyio.sleep(0.1)


@promise("S4")
async def test_the_pending_listing_covers_every_unfinished_message(stage: Stage) -> None:
    require(stage.backend, ListsPending)
    messages = [stage.message(key=key) for key in (b"running", b"blocking", b"delayed", b"finished")]
    running, blocking, delayed, finished = messages
    await stage.declare()
    await stage.publish(*messages)

    assert not (await _await_listing(stage, *messages)).retrying_ids

    async with stage.member() as member:
        taken = {delivery.message.id: delivery for delivery in await member.take(4)}
        assert not any(delivery.redelivered for delivery in taken.values()), "listing must not consume messages"

        await member.settle(
            Retry(taken[blocking.id], HOUR, keep_order=stage.backend.capabilities.waits_in_order),
            Retry(taken[delayed.id], HOUR, keep_order=False),
            Ack(taken[finished.id]),
        )
        listing = await _await_listing(stage, running, blocking, delayed)

    assert listing.retrying_ids == listing.ids - {running.id}


@promise("S4")
async def test_only_non_blocking_retries_are_listed_as_deferred(stage: Stage) -> None:
    backend = require(stage.make_backend(), ListsPending)
    require(stage.backend, KeepsMetadata)  # only a backend that can take part in a migration must tell them apart
    stage.require("waits_in_order")
    messages = [stage.message(key=key) for key in (b"running", b"blocking", b"delayed", None)]
    running, blocking, delayed, keyless = messages
    await stage.declare()
    await stage.publish(*messages)

    assert not (await _await_listing(stage, *messages)).deferred_ids

    async with stage.member() as member:
        taken = {delivery.message.id: delivery for delivery in await member.take(4)}
        await member.settle(
            Retry(taken[blocking.id], HOUR, keep_order=True),
            Retry(taken[delayed.id], HOUR, keep_order=False),
            Retry(taken[keyless.id], HOUR, keep_order=False),
        )

        deadline = monotonic() + PATIENCE.total_seconds()
        while True:
            listing = (await backend.list_pending([(stage.topic, "g")]))[stage.topic, "g"]
            if not isinstance(listing, str):
                assert listing.deferred_ids <= listing.ids & {delayed.id, keyless.id}
                if listing.ids - listing.deferred_ids <= {running.id, blocking.id}:
                    return

            assert monotonic() < deadline, f"a non-blocking retry is listed, but not as deferred: {listing}"
            await anyio.sleep(0.1)


class _SpooledListing(PendingListing):
    """Keeps the ids elsewhere, as the listings of a long backlog do."""

    def __init__(self) -> None:
        super().__init__()
        self.spooled: set[str] = set()

    def add(self, message_id: str, *, is_retrying: bool = False) -> None:
        self.spooled.add(message_id)


class _FullListing(PendingListing):
    def may_read(self, remaining: int = 1) -> bool:
        self.unlisted += remaining
        return False


@promise("S4")
async def test_a_scan_fills_the_listing_of_its_caller_and_obeys_its_limit(stage: Stage) -> None:
    backend = require(stage.make_backend(), ScansPending)
    group = (stage.topic, "g")
    messages = stage.numbered(20)
    await stage.declare()
    await stage.publish(*messages)
    await _await_listing(stage, *messages)

    listings = await backend.scan_pending([group, (stage.topic, "undeclared")], _SpooledListing)
    assert listings.keys() == {group}
    complete = listings[group]
    assert isinstance(complete, _SpooledListing), complete
    assert (complete.spooled, complete.unlisted) == ({message.id for message in messages}, 0)

    limited = (await backend.scan_pending([group], _FullListing))[group]
    assert isinstance(limited, _FullListing), limited
    assert limited.unlisted, "the scan has not called may_read"
    assert len(limited.ids) < len(messages), "the scan has continued after may_read returned False"
