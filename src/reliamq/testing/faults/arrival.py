"""Consuming faults: in deliveries, settlements and the dead-letter queue."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any, ClassVar

from reliamq.spi import Ack, DeadLetterRecord, Delivery, Message, Outcome, Release, Retry, Settlement, Subscription
from reliamq.testing.faults.fault import Fault, PassingDeadLetters, PassingSubscription, breaks, dropping

__all__ = ["FAULTS"]

AT_ONCE = timedelta(0)
SECOND = timedelta(seconds=1)


def _delivering(change: Callable[[Delivery], Delivery]) -> type[PassingSubscription]:
    class Delivering(PassingSubscription):
        async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
            return [change(delivery) for delivery in await self.inner.receive(limit, max_bytes=max_bytes, wait=wait)]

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
    """If a message is replayed to one group and then to another, address both deliveries to the first."""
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
            return await self.inner.settle(
                [change(settlement) if isinstance(settlement, kind) else settlement for settlement in settlements]
            )

    return Retrying


class _LateSettlementsHidden(PassingSubscription):
    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        await self.inner.settle(settlements)
        return []


class _LateRetriesApply(PassingSubscription):
    """Reports a late retry or release as late, but still applies it to the new owner's delivery."""

    owners: ClassVar[dict[tuple[str, str], tuple[Subscription, Delivery]]] = {}

    async def receive(self, limit: int, *, max_bytes: int, wait: timedelta) -> Sequence[Delivery]:
        deliveries = await self.inner.receive(limit, max_bytes=max_bytes, wait=wait)
        self.owners.update({(delivery.group, delivery.message.id): (self.inner, delivery) for delivery in deliveries})
        return deliveries

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Settlement]:
        late = await self.inner.settle(settlements)
        for settlement in late:
            if not isinstance(settlement, Ack):
                owner, owned = self.owners[settlement.delivery.group, settlement.delivery.message.id]
                await owner.settle([replace(settlement, delivery=owned)])
        return late


class _DeadLetterHeadersLost(PassingDeadLetters):
    async def add(self, records: Sequence[DeadLetterRecord], *, deadline: float) -> Sequence[Outcome]:
        stripped = [replace(record, message=replace(record.message, headers={})) for record in records]
        return await self.inner.add(stripped, deadline=deadline)


class _RemovalTakesAllGroups(PassingDeadLetters):
    async def remove(self, records: Sequence[DeadLetterRecord]) -> int:
        removed = await self.inner.remove(records)
        for record in records if removed else ():
            await self.inner.remove(await self.inner.find(topic=record.message.topic, message_id=record.message.id))
        return removed


class _RemovalIgnoresTimestamp(PassingDeadLetters):
    async def remove(self, records: Sequence[DeadLetterRecord]) -> int:
        removed = 0
        for record in records:
            found = await self.inner.find(topic=record.message.topic, group=record.group, message_id=record.message.id)
            removed += await self.inner.remove(found)
        return removed


FAULTS: dict[str, Fault] = {
    "first address stays": Fault(breaks("P4"), subscription=_delivering(_for_its_first_group)),
    # Once a message is acknowledged, no promise about unsettled deliveries can hold.
    "acknowledged first": Fault(breaks("C1", "C2", "C3", "C4", "C6", "C7", "C8", "C9", "C12"), subscription=_AckFirst),
    # If leases never expire, no settlement is late and no crash is detected.
    "leases never end": Fault(breaks("C2", "C4", "C12"), lease=timedelta(hours=1)),
    "failures forgotten": Fault(breaks("C4"), subscription=_delivering(lambda delivery: replace(delivery, failures=0))),
    "starts not recorded": Fault(breaks("C4"), subscription=_StartsNotRecorded),
    "late starts granted": Fault(breaks("C4"), subscription=_LateStartsGranted),
    "failures stop at three": Fault(
        breaks("C4"), subscription=_delivering(lambda delivery: replace(delivery, failures=min(delivery.failures, 3)))
    ),
    "crashes stop at one": Fault(
        breaks("C4"), subscription=_delivering(lambda delivery: replace(delivery, crashes=min(delivery.crashes, 1)))
    ),
    "headers of the dead lost": Fault(breaks("C5"), dead_letters=_DeadLetterHeadersLost),
    "removal takes all groups": Fault(breaks("C5"), dead_letters=_RemovalTakesAllGroups),
    "removal takes what died again": Fault(breaks("C5"), dead_letters=_RemovalIgnoresTimestamp),
    "retries at once": Fault(breaks("C6"), subscription=_retrying(lambda retry: replace(retry, delay=AT_ONCE))),
    "delays cut to a second": Fault(
        breaks("C6"), subscription=_retrying(lambda retry: replace(retry, delay=min(retry.delay, SECOND)))
    ),
    "gives way after a second": Fault(
        breaks("C6"),
        subscription=_retrying(lambda retry: replace(retry, keep_order=retry.keep_order and retry.delay <= SECOND)),
    ),
    "always gives way": Fault(breaks("C6"), subscription=_retrying(lambda retry: replace(retry, keep_order=False))),
    "never gives way": Fault(breaks("C6"), subscription=_retrying(lambda retry: replace(retry, keep_order=True))),
    # A consumer that does not renew its lease also does not learn that it has lost the lease.
    "extend does nothing": Fault(breaks("C7", "C12"), subscription=_ExtendDoesNothing),
    "release counts as a failure": Fault(
        breaks("C8"), subscription=_retrying(lambda release: Retry(release.delivery, AT_ONCE), Release)
    ),
    "bytes ignored": Fault(breaks("C10"), subscription=_BytesIgnored),
    "undecodable dropped": Fault(breaks("C11"), subscription=dropping(_is_undecodable)),
    "late settlements hidden": Fault(breaks("C12"), subscription=_LateSettlementsHidden),
    "late retries apply": Fault(breaks("C12"), subscription=_LateRetriesApply),
}
