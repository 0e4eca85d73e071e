"""Puts faults into deliveries, settlements and dead letters, to see that the tests notice them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any, ClassVar

from reliamq.spi import Ack, DeadLetterRecord, Delivery, Message, Outcome, Release, Retry, Settlement, Subscription
from reliamq.testing.faults.fault import Fault, PassingDeadLetters, PassingSubscription, breaks, dropping

__all__ = ["FAULTS"]

AT_ONCE, SECOND = timedelta(0), timedelta(seconds=1)


def _delivering(change: Callable[[Delivery], Delivery]) -> type[PassingSubscription]:
    class Delivering(PassingSubscription):
        async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
            return [change(one) for one in await self.inner.receive(limit, max_bytes=max_bytes, wait=wait)]

    return Delivering


class _AckFirst(PassingSubscription):
    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        deliveries = await self.inner.receive(limit, max_bytes=max_bytes, wait=wait)
        await self.inner.settle([Ack(delivery) for delivery in deliveries])
        return deliveries

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        return []


_first_groups: dict[str, str | None] = {}


def _for_its_first_group(delivery: Delivery) -> Delivery:
    """A fault on purpose: if a message is replayed to one group and then to another, both deliveries name the first."""
    first = _first_groups.setdefault(delivery.message.id, delivery.message.only_group)
    return replace(delivery, message=replace(delivery.message, only_group=first))


class _BytesIgnored(PassingSubscription):
    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        return await self.inner.receive(limit, max_bytes=1 << 30, wait=wait)


def _is_undecodable(message: Message) -> bool:
    return message.content_type.endswith("json") and message.body.decode(errors="ignore").encode() != message.body


class _StartsNotRecorded(PassingSubscription):
    async def begin(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        return deliveries


class _LateStartsGranted(PassingSubscription):
    async def begin(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        await self.inner.begin(deliveries)
        return deliveries


class _ExtendDoesNothing(PassingSubscription):
    async def extend(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        return deliveries


def _retrying(change: Callable[[Any], Retry], kind: type[Settlement] = Retry) -> type[PassingSubscription]:
    class Retrying(PassingSubscription):
        async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
            return await self.inner.settle([change(one) if isinstance(one, kind) else one for one in settlements])

    return Retrying


class _LateSettlementsHidden(PassingSubscription):
    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        await self.inner.settle(settlements)
        return []


class _LateRetriesApply(PassingSubscription):
    """A fault on purpose: a late retry or release is reported as late, but still settles the new owner's delivery."""

    owners: ClassVar[dict[tuple[str, str], tuple[Subscription, Delivery]]] = {}

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        deliveries = await self.inner.receive(limit, max_bytes=max_bytes, wait=wait)
        self.owners.update({(one.group, one.message.id): (self.inner, one) for one in deliveries})
        return deliveries

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        late = await self.inner.settle(settlements)
        for one in late:
            if not isinstance(one, Ack):
                owner, owned = self.owners[one.delivery.group, one.delivery.message.id]
                await owner.settle([replace(one, delivery=owned)])
        return late


class _HeadersOfTheDeadLost(PassingDeadLetters):
    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        poorer = [replace(one, message=replace(one.message, headers={})) for one in records]
        return await self.inner.add(poorer, deadline=deadline)


class _RemovalTakesAllGroups(PassingDeadLetters):
    async def remove(self, records: Sequence[DeadLetterRecord]) -> int:
        removed = await self.inner.remove(records)
        for one in records if removed else ():
            await self.inner.remove(await self.inner.find(topic=one.message.topic, message_id=one.message.id))
        return removed


class _RemovalTakesWhatDiedAgain(PassingDeadLetters):
    async def remove(self, records: Sequence[DeadLetterRecord]) -> int:
        removed = 0
        for one in records:
            topic, id_ = one.message.topic, one.message.id
            removed += await self.inner.remove(await self.inner.find(topic=topic, group=one.group, message_id=id_))
        return removed


FAULTS: dict[str, Fault] = {
    "first address stays": Fault(breaks("P4"), subscription=_delivering(_for_its_first_group)),
    # Once a message is acknowledged, no promise about unsettled deliveries can hold.
    "acknowledged first": Fault(breaks("C1", "C2", "C3", "C4", "C6", "C7", "C8", "C9", "C12"), subscription=_AckFirst),
    # Without an end of leases nothing is late and no crash is noticed.
    "leases never end": Fault(breaks("C2", "C4", "C12"), lease=timedelta(hours=1)),
    "failures forgotten": Fault(breaks("C4"), subscription=_delivering(lambda one: replace(one, failures=0))),
    "starts not recorded": Fault(breaks("C4"), subscription=_StartsNotRecorded),
    "late starts granted": Fault(breaks("C4"), subscription=_LateStartsGranted),
    "failures stop at three": Fault(
        breaks("C4"), subscription=_delivering(lambda one: replace(one, failures=min(one.failures, 3)))
    ),
    "crashes stop at one": Fault(
        breaks("C4"), subscription=_delivering(lambda one: replace(one, crashes=min(one.crashes, 1)))
    ),
    "headers of the dead lost": Fault(breaks("C5"), dead_letters=_HeadersOfTheDeadLost),
    "removal takes all groups": Fault(breaks("C5"), dead_letters=_RemovalTakesAllGroups),
    "removal takes what died again": Fault(breaks("C5"), dead_letters=_RemovalTakesWhatDiedAgain),
    "retries at once": Fault(breaks("C6"), subscription=_retrying(lambda one: replace(one, delay=AT_ONCE))),
    "delays cut to a second": Fault(
        breaks("C6"), subscription=_retrying(lambda one: replace(one, delay=min(one.delay, SECOND)))
    ),
    "gives way after a second": Fault(
        breaks("C6"),
        subscription=_retrying(lambda one: replace(one, keep_order=one.keep_order and one.delay <= SECOND)),
    ),
    "always gives way": Fault(breaks("C6"), subscription=_retrying(lambda one: replace(one, keep_order=False))),
    "never gives way": Fault(breaks("C6"), subscription=_retrying(lambda one: replace(one, keep_order=True))),
    # A member that renews nothing does not learn either that its lease was lost.
    "extend does nothing": Fault(breaks("C7", "C12"), subscription=_ExtendDoesNothing),
    "release counts as a failure": Fault(
        breaks("C8"), subscription=_retrying(lambda one: Retry(one.delivery, AT_ONCE), Release)
    ),
    "bytes ignored": Fault(breaks("C10"), subscription=_BytesIgnored),
    "undecodable dropped": Fault(breaks("C11"), subscription=dropping(_is_undecodable)),
    "late settlements hidden": Fault(breaks("C12"), subscription=_LateSettlementsHidden),
    "late retries apply": Fault(breaks("C12"), subscription=_LateRetriesApply),
}
