"""Receives and settles the messages of one consumer's partitions."""

from collections.abc import Collection, Sequence
from datetime import timedelta

from reliamq.logkit.contract import ERA
from reliamq.logkit.member import SAFE_TIMEOUT_FRACTION, Member, logger
from reliamq.logkit.partition import Partition
from reliamq.parts.shares import LONG, ShareSubscription
from reliamq.parts.window import Entry, Window
from reliamq.spi import ConfigurationError, Delivery, Message, Retry, Settlement


class LogSubscription(ShareSubscription[Partition, Message]):
    """See `reliamq.spi.Subscription`. No handler runs while the consumer may have lost its partitions."""

    _allows_long_waits = True  # see `reliamq.runtime.long_waits`

    def __init__(self, member: Member, group: str, lease: timedelta, timeout: float) -> None:
        super().__init__(member, member.ownership.partitions, group, lease, logger)
        self._member = member
        # The worker renews three times per lease, so it stops its handlers before the partitions can be reassigned
        self.lease_seconds = min(self.lease_seconds, 3 * (1 - SAFE_TIMEOUT_FRACTION) * timeout)

    def message(self, share: Partition, entry: Entry[Message]) -> tuple[Message, str]:
        return entry.content, f"{share.number}/{entry.position % ERA}"

    async def extend(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        return await super().extend(deliveries) if self._member.is_sure else ()

    def apply(self, settlement: Settlement, window: Window[Message], entry: Entry[Message]) -> None:
        if isinstance(settlement, Retry) and isinstance(window, Partition):
            is_non_blocking = entry.key is None or not settlement.keep_order
            if is_non_blocking and settlement.delay > LONG:
                return window.postpone(entry, settlement)
        return super().apply(settlement, window, entry)

    async def write(self, shares: Collection[Partition]) -> Collection[Partition]:
        try:
            return await self._member.ownership.store(shares)
        except ConfigurationError as error:  # this has worked before, so the permission may be restored
            raise self._member.unavailable("the progress cannot be stored", error) from error
