"""Receives and settles the messages of one member's shares."""

from collections.abc import Collection, Sequence
from datetime import timedelta

from reliamq.logkit.contract import ERA
from reliamq.logkit.member import SURE, Member, logger
from reliamq.logkit.share import Share
from reliamq.parts.shares import LONG, ShareSubscription
from reliamq.parts.window import Entry, Window
from reliamq.spi import ConfigurationError, Delivery, Message, Retry, Settlement


class LogSubscription(ShareSubscription[Share, Message]):
    """See `reliamq.spi.Subscription`.  While the member may have lost its shares, no handler runs."""

    def __init__(self, member: Member, group: str, lease: timedelta, timeout: float) -> None:
        super().__init__(member, member.ownership.shares, group, lease, logger)
        # The worker renews three times in this time, and so stops its handlers before others may take the shares
        self._member, self.lease_seconds = member, min(self.lease_seconds, 3 * (1 - SURE) * timeout)

    def message(self, share: Share, entry: Entry[Message]) -> tuple[Message, str]:
        return entry.content, f"{share.number}/{entry.position % ERA}"

    async def extend(self, deliveries: Sequence[Delivery]) -> Sequence[Delivery]:
        return await super().extend(deliveries) if self._member.is_sure else ()

    def apply(self, settlement: Settlement, window: Window[Message], entry: Entry[Message]) -> None:
        if isinstance(settlement, Retry) and isinstance(window, Share):
            gives_way = entry.key is None or not settlement.keep_order
            if gives_way and settlement.delay > LONG:
                return window.put_off(entry, settlement)
        return super().apply(settlement, window, entry)

    async def write(self, shares: Collection[Share]) -> Collection[Share]:
        try:
            return await self._member.ownership.store(shares)
        except ConfigurationError as error:  # this worked before, and somebody may give the right back
            raise self._member.unavailable("the progress cannot be stored", error) from error
