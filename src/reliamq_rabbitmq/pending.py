"""Lists the messages that a group has not finished; see `reliamq.spi.pending`.

A queue cannot be read without consuming from it. So only the messages that consumers hold are listed, from their
reports. Ready messages and those in the delay queues are counted.

RabbitMQ reports a quorum queue as empty and without consumers if it gets no reply from the queue's leader. Such a
count is trusted only if the queue is known to be available.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection, Mapping, Sequence

from reliamq.parts.pending import Listing, TopicGroup
from reliamq.spi import GroupSpec, TopicSpec
from reliamq_rabbitmq.audit.management import ManagementError, Resource, borrow_management
from reliamq_rabbitmq.catalog import names
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.status import GroupStats, QueueStats, RabbitmqStatus, open_status
from reliamq_rabbitmq.wire.connection import translate_errors

__all__ = ["list_pending"]

TRANSIT_SECONDS = 0.1
"""The pause between two observations. No count includes a message on its way to a consumer or to another queue."""
DELAY_QUEUES = [names.delay_queue(step) for step in reversed(range(names.DELAY_QUEUE_COUNT))]
"""In the order in which a retry passes through them."""

SLOW_QUEUE = "a queue was too slow to report its length; try again"
NOT_REPORTED = "a consumer did not report the messages that it holds, for example during a rebalance; try again"


async def list_pending(settings: RabbitmqSettings, groups: Sequence[TopicGroup]) -> Mapping[TopicGroup, Listing | str]:
    """See `reliamq.spi.ListsPending.list_pending`."""
    specs = [TopicSpec(topic, groups=(GroupSpec(group),)) for topic, group in groups]
    names.check_specs(specs)

    async with open_status(settings) as status:
        with translate_errors(settings, "listing the pending messages", at_startup=True):
            delay_queues = list(await status.read_queues(DELAY_QUEUES))
            earlier = await _observe(status, specs)
            await asyncio.sleep(TRANSIT_SECONDS)
            later = await _observe(status, specs)
            delay_queues += await status.read_queues(DELAY_QUEUES)

    observations = {key: [earlier.get(key, stats), stats] for key, stats in later.items()}
    doubts = {key: doubt for key in later if (doubt := _doubt_about_counts(observations[key], delay_queues))}
    if idle := {key: queues for key in later if key not in doubts and (queues := _idle_queues(later[key]))}:
        doubts.update(await _find_unavailable(settings, idle))

    return {key: _merge(observations[key], delay_queues, doubts.get(key)) for key in later}


async def _observe(status: RabbitmqStatus, specs: Sequence[TopicSpec]) -> Mapping[TopicGroup, GroupStats]:
    groups = await status.read_groups(specs, with_ids=True)
    return {(group.topic, group.name): group for group in groups}


def _merge(observations: Sequence[GroupStats], delay_queues: Sequence[QueueStats], doubt: str | None) -> Listing | str:
    listing = Listing(unlisted_retries=sum(queue.ready for queue in delay_queues))
    awaited: set[str] = set()  # not deferred in some report
    ready = 0
    held = 0  # by consumers that report no ids

    for stats in observations:
        partitions = [partition for report in stats.reports for partition in report.partitions]
        ready = max(ready, sum(queue.ready for queue in stats.queues))
        held = max(held, sum(partition.messages for partition in partitions if partition.failures_by_id is None))

        for partition in partitions:
            for message_id, failures in (partition.failures_by_id or {}).items():
                listing.add(message_id, is_retrying=failures > 0)
            awaited |= set(partition.failures_by_id or ()).difference(partition.deferred_ids)

    for message_id in listing.ids - awaited:
        listing.mark_deferred(message_id)

    listing.unlisted = ready + held
    if doubt is not None:  # if any message may be pending anyway, the doubt only concerns their number
        return listing if listing.unlisted else doubt

    listing.max_unlisted = listing.unlisted + listing.unlisted_retries
    return listing


def _doubt_about_counts(observations: Sequence[GroupStats], delay_queues: Sequence[QueueStats]) -> str | None:
    """Return why the counts may be too low, or None."""
    if not all(map(_is_fully_reported, observations)):
        return NOT_REPORTED

    queues = [*delay_queues, *(queue for stats in observations for queue in stats.queues)]
    return SLOW_QUEUE if any(queue.may_have_timed_out for queue in queues) else None


def _is_fully_reported(stats: GroupStats) -> bool:
    """Return whether each queue has as many consumers as have reported on it."""
    reporters = Counter(partition.partition for report in stats.reports for partition in report.partitions)
    return all(queue.consumers == reporters[partition] for partition, queue in enumerate(stats.queues))


def _idle_queues(stats: GroupStats) -> list[str]:
    """Return the names of a group's queues without consumers."""
    return [
        names.partition_queue(stats.topic, stats.name, partition)
        for partition, queue in enumerate(stats.queues)
        if not queue.consumers
    ]


async def _find_unavailable(
    settings: RabbitmqSettings, queues: Mapping[TopicGroup, Collection[str]]
) -> Mapping[TopicGroup, str]:
    """Return a reason for each group with a queue that the management API does not show to be available."""
    try:
        async with borrow_management(settings) as management:
            if isinstance(management, ManagementError):
                raise management
            found = await management.queues([f"{names.group_exchange(*key)}/" for key in queues])
    except ManagementError as error:
        reason = (
            f"no worker is running, and the management API cannot confirm that the queues are empty: {error.detail}"
        )
        return dict.fromkeys(queues, f"{reason}. {error.fix}")

    return {
        key: f"queue '{name}' has no quorum; start the cluster's nodes"
        for key, its_queues in queues.items()
        for name in its_queues
        if name in found and not _has_quorum(found[name])
    }


def _has_quorum(queue: Resource) -> bool:
    if queue.members is None or queue.online is None:
        return False
    return 2 * len(queue.members & queue.online) > len(queue.members)
