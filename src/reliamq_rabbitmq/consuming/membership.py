"""Makes this process a member of a group on one topic while it asks for messages, and gets its part of the shares."""

from __future__ import annotations

import asyncio
import logging
import time

from aiormq.connection import Connection
from aiormq.exceptions import ChannelNotFoundEntity

from reliamq.parts.data_loss import report_data_loss
from reliamq.parts.pause import wait_for_event
from reliamq.parts.presence import REJOIN_SECONDS, Presence
from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.tasks import end_tasks
from reliamq.spi import BrokerUnavailable, Foreign
from reliamq_rabbitmq.catalog.declarations import Declarations
from reliamq_rabbitmq.catalog.names import others_exchange
from reliamq_rabbitmq.catalog.topology import NO_QUEUE, count_shares, exchange_exists, open_topology
from reliamq_rabbitmq.consuming.holdings import Holding
from reliamq_rabbitmq.consuming.ledger import NotWritten
from reliamq_rabbitmq.consuming.place import Place
from reliamq_rabbitmq.consuming.probe import Probe
from reliamq_rabbitmq.consuming.roster import Roster, new_identity, open_roster
from reliamq_rabbitmq.consuming.share import Share
from reliamq_rabbitmq.delays import Ladder
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import ConnectionLost
from reliamq_rabbitmq.wire.connection import FAILURES, close, describe, lacking_right, open_connection, unavailable
from reliamq_rabbitmq.wire.link import open_link
from reliamq_rabbitmq.wire.servers import avoid_node

__all__ = ["Membership"]

logger = logging.getLogger("reliamq.rabbitmq")
WATCH_SECONDS = 0.2
LEAVE_SECONDS = 10.0
ELECTION_SECONDS = 5.0
"""A member keeps connections that do not work for this much longer than the request timeout."""
STOOD_STILL = 2
"""A process that did nothing for so many heartbeats has lost its connections, and counts as one that died.  If a
handler blocked the process, it will do so again, and stop all other handlers there.
"""


class Membership(Presence):
    """Joins a group on one topic while somebody asks for messages, and leaves it afterwards.

    shares: the shares that this member has or waits for, by number.
    ladder: moves messages to queues where they wait for their retry; None while there is no connection.
    foreign: how to read the topic, if another program made it.
    probe: knows whether the broker still serves the group.
    outage_log: for the warnings about lost shares, which all fail together and repeatedly during an outage.
    """

    def __init__(
        self,
        settings: RabbitmqSettings,
        topic: str,
        group: str,
        foreign: Foreign | None,
        declarations: Declarations | None = None,
    ) -> None:
        super().__init__(f"group '{group}' on '{topic}'", logger, FAILURES)
        self._settings, self._topic, self._group, self.foreign = settings, topic, group, foreign
        self._declarations = declarations
        self._me = new_identity()
        self.shares: dict[int, Share] = {}
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self.ladder: Ladder | None = None
        self.probe = Probe(self.label)
        self.outage_log = OutageLog(logger)

    def unavailable(self, what: str, error: BaseException) -> BrokerUnavailable:
        """Return the error that callers get when the broker fails.  what: what failed, for the text of the error."""
        return unavailable(self._settings, what, error)

    def fail(self, what: str, error: BaseException) -> None:
        """Let `receive` raise an error instead of waiting for messages.  what: what failed, for the error's text."""
        # A missing right ends a worker that has had no share yet
        super().fail(what, lacking_right(self._settings, str(error)) or error)

    def handed(self) -> int:
        """Return how many deliveries are not settled."""
        return sum(window.handed for share in self.shares.values() if (window := share.window) is not None)

    def _holdings(self) -> tuple[list[Holding], bool]:
        """Return what this member has of each share, and whether it has postponed a message, for the status."""
        windows = {number: share.window for number, share in self.shares.items()}
        holdings = [Holding.of(number, window.entries()) for number, window in windows.items() if window is not None]
        return holdings, self.ladder is not None and self.ladder.is_declared

    # --- in the group ----------------------------------------------------------------------------------------------

    async def join(self) -> None:
        """Join the group, receive from a part of its shares, and leave when nobody asks for messages any more."""
        label = f"{self._group}@{self._topic}"
        async with (
            open_connection(self._settings, f"member of {label}") as connection,
            open_link(self._settings, f"attempts of {label}", near=connection) as link,
        ):
            writer = await link.get(time.monotonic() + self._settings.request_timeout_seconds)
            count = await self._count_or_restore_shares(connection)
            if not count:
                raise BrokerUnavailable(self._settings.url, f"{self.label} is not declared")
            place = Place(self._settings, self._topic, self._group, connection, writer, self.foreign)
            self.ladder = Ladder(writer, self._settings)
            async with open_roster(self._me, place, self._holdings) as roster:
                self.joined = True
                await self._be_member(place, roster, count)
        self._me = new_identity()  # it has left

    async def _count_or_restore_shares(self, connection: Connection) -> int:
        """Return how many shares the group has.  If this process declared it and it is gone, declare it again first."""
        settings, topic, group = self._settings, self._topic, self._group
        count = await count_shares(connection, settings, topic, group)
        if self._declarations is None or not self._declarations.has_group(topic, group):
            return count

        is_complete = count > 0 and not self._declarations.is_lost(topic)
        if is_complete and self.foreign is None:  # this exchange is declared last
            is_complete = await exchange_exists(connection, settings, others_exchange(topic, group))
        if is_complete:
            return count

        await self._declarations.restore(topic, f"group '{group}'")
        return await count_shares(connection, settings, topic, group)

    async def _be_member(self, place: Place, roster: Roster, count: int) -> None:
        beating = asyncio.create_task(roster.run(), name=f"roster of {self.label}")
        probing = asyncio.create_task(self.probe.run(place, self.shares.keys()), name=f"probe of {self.label}")
        try:
            while not self.is_idle():
                self._take_shares(place, roster, count)
                await self._watch(roster)
                if probing.done():
                    probing.result()
                if beating.done():
                    beating.result()
                    raise ConnectionLost("the roster ended")
                await self._disconnect_if_stalled(place, roster)
        finally:
            await end_tasks({beating, probing})
            await self._leave()
            self.ladder = None

    async def _disconnect_if_stalled(self, place: Place, roster: Roster) -> None:
        """Close both connections and raise ConnectionLost if they are open, but have not worked for long."""
        # A node on the minority side of a partition keeps sending heartbeats
        limit = self._settings.request_timeout_seconds + ELECTION_SECONDS
        if max(roster.unheard_seconds, self.probe.failing_seconds) < limit:
            return

        self.joined = False
        connections = (place.connection, place.writer.connection)
        for connection in connections:
            avoid_node(connection)

        # Closing them first spares each share and each channel its own timeout
        await asyncio.gather(*map(close, connections))
        raise ConnectionLost(f"the broker's node has not served the group for {limit:g} s; trying another node")

    def _take_shares(self, place: Place, roster: Roster, count: int) -> None:
        """Begin to take this member's new shares and hand over former ones.  count: how many shares the group has."""
        roster.changed.clear()
        numbers = roster.shares(count)
        for number, share in self.shares.items():
            if number not in numbers:
                share.retire()
        for number in numbers - self.shares.keys():
            self.shares[number] = share = Share(place, number, self._me.id, self)
            self._tasks[number] = asyncio.create_task(self._hold(place, share, count), name=f"{share} of {self.label}")

    async def _watch(self, roster: Roster) -> None:
        """Wait for a moment, or until the shares of this member may have changed."""
        began = time.monotonic()
        await wait_for_event(roster.changed, WATCH_SECONDS)
        if time.monotonic() - began > STOOD_STILL * self._settings.heartbeat_seconds:
            self._me = new_identity()  # then the attempts that this member had begun count as crashes

    # --- one share -------------------------------------------------------------------------------------------------

    async def _hold(self, place: Place, share: Share, count: int) -> None:
        try:
            await self._hold_or_restore(place, share, count)
        except (*FAILURES, NotWritten) as error:
            if not share.retiring:
                self.outage_log.warning("%s: lost %s, consuming from it again: %s", self.label, share, describe(error))
                self.fail(f"{share} of {self.label}", error)
                await asyncio.sleep(REJOIN_SECONDS)
        except Exception:
            logger.exception("%s: %s failed, taking it again", self.label, share)
            await asyncio.sleep(REJOIN_SECONDS)
        finally:
            del self.shares[share.number], self._tasks[share.number]
            self.changed.set()

    async def _hold_or_restore(self, place: Place, share: Share, count: int) -> None:
        try:
            await share.hold()
        except ChannelNotFoundEntity as error:
            if NO_QUEUE not in str(error):
                raise  # the queue exists and does not answer, so nothing is known to be lost
            if self.foreign is not None and self.foreign.queue is not None and f"'{self.foreign.queue}'" in str(error):
                raise  # only its owner may declare it again
            report_data_loss(logger, self.label, f"{share} or its ledger is gone; declaring it again ({error})")
            async with open_topology(place.connection, self._settings) as topology:
                if self.foreign is None:
                    await topology.group(self._topic, self._group, count)
                else:
                    await topology.foreign_group(self._topic, self._group, self.foreign)

    async def _leave(self) -> None:
        """Hand over all shares of this member."""
        for share in self.shares.values():
            share.retire()
        tasks = list(self._tasks.values())
        if tasks:  # if this is cancelled or slow, the broker takes the shares when the connection closes
            await asyncio.wait(tasks, timeout=LEAVE_SECONDS)
            await end_tasks(tasks)
