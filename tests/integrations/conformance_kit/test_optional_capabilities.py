"""The conformance tests of optional capabilities pass on a correct backend, and fail on deliberately broken ones."""

from __future__ import annotations

import inspect
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import anyio
import pytest

from reliamq.logkit import LogBackend, Note
from reliamq.logkit.codec import pack, place_of
from reliamq.logkit.metadata import LogMetadata
from reliamq.logkit.partition import CommittedState
from reliamq.spi import (
    BrokerUnavailable,
    ConfigurationError,
    GroupListing,
    PendingListing,
    Rejection,
    RejectionReason,
)
from reliamq.testing import conformance
from reliamq.testing.harness import Stage
from tests.support.memory_log import CAPABILITIES, Fault, FaultyLog, MemoryBroker

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


class Correct(LogBackend):
    def __init__(self, broker: MemoryBroker, url: str = "direct://") -> None:
        super().__init__("test", url, CAPABILITIES, lambda: FaultyLog(broker, lambda *_: self.fault), ())
        self.broker = broker
        self.fault: Fault | None = None

    def check_limits(self, message, *, max_message_bytes, foreign):
        return None

    async def erase(self, pattern: str) -> None:
        await self.broker.write([Note(note.place, b"") for note in await self.broker.notes(pattern, 100)])


class LastCheckpointWins(Correct):
    @asynccontextmanager
    async def checkpoints(self):
        async with super().checkpoints() as checkpoints:
            write = checkpoints.write

            async def overwrite(groups, value):
                for topic, group in groups:
                    await self.erase(f"checkpoint.{topic}.{group}")
                await write(groups, value)

            checkpoints.write = overwrite
            yield checkpoints


class LosesCheckpointsOnClose(Correct):
    @asynccontextmanager
    async def checkpoints(self):
        async with super().checkpoints() as checkpoints:
            yield checkpoints
        await self.erase("checkpoint.*")


class OmitsRetries(Correct):
    async def list_pending(self, groups):
        listings = await super().list_pending(groups)
        return {key: PendingListing(ids=listing.ids - listing.retrying_ids) for key, listing in listings.items()}


class ListsUndeclaredGroups(Correct):
    async def list_pending(self, groups):
        return {key: PendingListing() for key in groups} | await super().list_pending(groups)


class UnderstatesItsBound(Correct):
    async def list_pending(self, groups):
        return {key: PendingListing(unlisted=1, max_unlisted=1) for key in await super().list_pending(groups)}


class ScansIntoItsOwnListing(Correct):
    async def scan_pending(self, groups, new_listing):
        return await super().scan_pending(groups, PendingListing)


class ScansWithoutALimit(Correct):
    async def scan_pending(self, groups, new_listing):
        listings = {}
        for key, complete in (await super().scan_pending(groups, PendingListing)).items():
            listings[key] = new_listing()
            for message_id in complete.ids:
                listings[key].add(message_id)
        return listings


class InventsALimit(Correct):
    def check_limits(self, message, *, max_message_bytes, foreign):
        return Rejection(message.id, RejectionReason.TOO_LARGE, "too large") if message.size > 10_000 else None


class OverwritesIdentity(Correct):
    async def read_identity(self):
        if notes := await self.broker.notes("identity", 1):
            return notes[0].content.decode()

        identity = str(uuid.uuid4())
        await anyio.sleep(0.01)
        await self.broker.write([Note("identity", identity.encode())])
        return identity


class IdentifiedByUrl(Correct):
    async def read_identity(self):
        return self.url


class ListsEncodedNames(Correct):
    async def list_groups(self, topics):
        return {
            topic: GroupListing(frozenset(name.replace(".", "~") for name in listing.names))
            for topic, listing in (await super().list_groups(topics)).items()
        }


class HidesOutage(Correct):
    async def list_groups(self, topics):
        with suppress(BrokerUnavailable):
            return await super().list_groups(topics)
        return dict.fromkeys(topics, GroupListing())


class DeletesNothing(Correct):
    async def delete_group(self, topic, group):
        pass


class DeletesFromAllTopics(Correct):
    async def delete_group(self, topic, group):
        await self.erase(f"group.*.{group}")


class DeletesByPrefix(Correct):
    async def delete_group(self, topic, group):
        await self.erase(f"group.{topic}.{group}*")


class IgnoresConsumers(Correct):
    async def delete_group(self, topic, group):
        with suppress(ConfigurationError):
            await super().delete_group(topic, group)


class DeletesDeadLetters(Correct):
    async def delete_group(self, topic, group):
        await super().delete_group(topic, group)
        await self.erase(f"dead*.{topic}.{group}.*")


class KeepsGroupState(Correct):
    async def delete_group(self, topic, group):
        await self.erase(f"group.{topic}.{group}")


class DefersEveryRetry(Correct):
    async def list_pending(self, groups):
        listings = await super().list_pending(groups)
        return {key: replace(listing, deferred_ids=listing.retrying_ids) for key, listing in listings.items()}


class DefersNothing(Correct):
    async def list_pending(self, groups):
        listings = await super().list_pending(groups)
        return {key: replace(listing, deferred_ids=set()) for key, listing in listings.items()}


def with_metadata(metadata_type: type[LogMetadata]) -> type[Correct]:
    class Broken(Correct):
        @asynccontextmanager
        async def metadata(self):
            async with self._log() as log:
                yield metadata_type(log)

    return Broken


@with_metadata
class IgnoresRevisions(LogMetadata):
    async def write(self, name, value, *, revision):
        entry = (await self.read()).get(name)
        return await super().write(name, value, revision=entry.revision if entry else 0)


@with_metadata
class ComparesAndThenSets(LogMetadata):
    async def write(self, name, value, *, revision):
        entry = (await self.read()).get(name)
        if revision != (entry.revision if entry else 0):
            return False

        await anyio.sleep(0.01)
        return all(await self._log.write([Note(place_of("metadata", name), pack({"name": name}) + value)]))


@with_metadata
class DropsEmptyValues(LogMetadata):
    async def read(self):
        return {name: entry for name, entry in (await super().read()).items() if entry.value}


@with_metadata
class ReadsFromACacheInAnOutage(LogMetadata):
    async def read(self):
        with suppress(BrokerUnavailable):
            self.cached = await super().read()
        return self.cached


class IgnoresRequestedPartitions(Correct):
    @asynccontextmanager
    async def storage(self):
        async with super().storage() as storage:
            declare = storage.declare
            storage.declare = lambda topics: declare([replace(spec, partitions=None) for spec in topics])
            yield storage


class IgnoresDryRuns(Correct):
    async def add_partitions(self, topic, count, *, dry_run=False):
        await super().add_partitions(topic, count)


class ResetsProgress(Correct):
    async def add_partitions(self, topic, count, *, dry_run=False):
        await super().add_partitions(topic, count, dry_run=dry_run)
        await self.erase(f"progress.{topic}.*")


class SkipsNewPartitions(Correct):
    async def add_partitions(self, topic, count, *, dry_run=False):
        await super().add_partitions(topic, count, dry_run=dry_run)
        await self.broker.write([Note(f"progress.{topic}.g.{count - 1}", CommittedState(top=2**61).packed())])


class InMemoryProxy:
    """Stands in for `reliamq.testing.proxy.Proxy`."""

    def __init__(self, backend: Correct) -> None:
        self._backend = backend

    @asynccontextmanager
    async def backend(self) -> AsyncIterator[Correct]:
        yield self._backend

    def cut(self) -> None:
        self._backend.fault = Fault.LOST_REQUEST


DETECTED_BY = {
    "test_each_group_keeps_the_highest_checkpoint_of_all_writers": [LastCheckpointWins, LosesCheckpointsOnClose],
    "test_the_pending_listing_covers_every_unfinished_message": [
        OmitsRetries,
        ListsUndeclaredGroups,
        UnderstatesItsBound,
    ],
    "test_a_scan_fills_the_listing_of_its_caller_and_obeys_its_limit": [ScansIntoItsOwnListing, ScansWithoutALimit],
    "test_the_limits_reject_only_messages_that_the_broker_rejects": [InventsALimit],
    "test_all_backends_of_a_broker_read_the_same_identity": [OverwritesIdentity],
    "test_the_identity_does_not_depend_on_the_address": [IdentifiedByUrl],
    "test_the_groups_of_all_applications_are_listed_by_their_declared_names": [ListsEncodedNames],
    "test_an_outage_is_not_reported_as_a_topic_without_groups": [HidesOutage],
    "test_a_deleted_group_is_gone_and_all_other_groups_keep_their_messages": [
        DeletesNothing,
        DeletesFromAllTopics,
        DeletesByPrefix,
    ],
    "test_a_group_with_a_live_consumer_is_not_deleted": [IgnoresConsumers],
    "test_a_deleted_group_loses_its_checkpoint_and_keeps_its_dead_letters": [DeletesDeadLetters, KeepsGroupState],
    "test_a_group_that_is_declared_again_has_no_old_messages_or_retries": [KeepsGroupState],
    "test_only_non_blocking_retries_are_listed_as_deferred": [DefersEveryRetry, DefersNothing],
    "test_metadata_is_written_only_at_the_expected_revision": [IgnoresRevisions],
    "test_concurrent_metadata_writes_lose_no_update": [ComparesAndThenSets],
    "test_metadata_keeps_any_name_and_value": [DropsEmptyValues],
    "test_an_outage_is_not_reported_as_empty_or_stale_metadata": [ReadsFromACacheInAnOutage],
    "test_a_topic_gets_the_requested_partitions_and_reports_having_fewer": [IgnoresRequestedPartitions],
    "test_partitions_are_not_added_by_a_dry_run_or_to_a_missing_topic": [IgnoresDryRuns],
    "test_every_group_receives_each_message_once_after_partitions_are_added": [ResetsProgress, SkipsNewPartitions],
    "test_a_retry_and_an_open_subscription_survive_added_partitions": [SkipsNewPartitions],
}
OPTIONAL_TESTS = [name for name, test in vars(conformance).items() if "._optional." in getattr(test, "__module__", "")]


async def run(name: str, backend_type: type[Correct]) -> None:
    broker = MemoryBroker()
    fixtures = {
        "stage": Stage(lambda: backend_type(broker)),
        "kit_proxy": InMemoryProxy(backend_type(broker, "proxy://")),
    }
    test = getattr(conformance, name)
    await test(*(fixtures[parameter] for parameter in inspect.signature(test).parameters))


@pytest.mark.parametrize("name", OPTIONAL_TESTS)
async def test_a_conformance_test_detects_its_broken_backends(name: str) -> None:
    await run(name, Correct)

    for backend_type in DETECTED_BY[name]:
        with pytest.raises((AssertionError, pytest.fail.Exception, BrokerUnavailable)):  # the last: a group is gone
            await run(name, backend_type)
