"""The broker and the clock that all applications of one test share."""

from __future__ import annotations

from dataclasses import dataclass, field

from reliamq.app import Reliamq
from reliamq.serializers.schema_registry.memory import MemoryRegistrySettings
from reliamq.settings import ObjectStoreSettings
from reliamq.spi import ConfigurationError, Retry
from reliamq.testing.staging._tenants import TenantOutboxes
from reliamq.testing.staging.broker import StagedBackend, unique_prefix
from reliamq.testing.staging.clock import StageClock
from reliamq.testing.staging.ledger import Ledger
from reliamq.testing.staging.outbox import StagedOutbox
from reliamq.testing.staging.published import Published
from reliamq.testing.staging.surroundings import StagedSurroundings
from reliamq.testing.staging.worker import StagedWorker

__all__ = ["Service", "SharedBroker", "groups_by_topic", "is_retry_of"]


@dataclass(frozen=True)
class Service:
    """The parts of one application that the harness drives."""

    environment: StagedSurroundings
    backend: StagedBackend
    worker: StagedWorker
    outbox: StagedOutbox | TenantOutboxes | None
    published: Published


@dataclass
class SharedBroker:
    """The broker of one test.

    Attributes:
        url: The broker's URL.
        clock: The test's clock.
        ledger: The messages of all applications.
        object_store: The settings of a temporary directory for large bodies.
        prefix: Precedes the name of each topic on the broker.
        schema_registry: The settings of the in-memory schema registry.
    """

    url: str = field(repr=False)
    clock: StageClock
    ledger: Ledger
    object_store: ObjectStoreSettings
    prefix: str = field(default_factory=unique_prefix)
    schema_registry: MemoryRegistrySettings = field(default_factory=MemoryRegistrySettings)

    def check_may_join(self, app: Reliamq) -> None:
        """Raise ConfigurationError unless the application's groups would receive every message of the test."""
        if self.ledger.published:
            raise ConfigurationError(
                "messages were published before this application was added, and its groups would miss them; "
                "call stage.add at the start of the test"
            )

        for topic, groups in groups_by_topic(app).items():
            if shared := set(groups) & set(self.ledger.groups.get(topic, ())):
                raise ConfigurationError(
                    f"two applications consume topic '{topic}' as group '{min(shared)}', so each would get only some "
                    "of its messages; give each application its own group"
                )


def groups_by_topic(app: Reliamq) -> dict[str, list[str]]:
    """Return the consumer groups that have handlers, by topic."""
    return {
        name: sorted({handler.group for handler in app.handlers if handler.topic.name == name}) for name in app.topics
    }


def is_retry_of(app: Reliamq, retry: Retry) -> bool:
    """Return whether one of the application's groups requested the retry."""
    return retry.delivery.group in groups_by_topic(app).get(retry.delivery.message.topic, ())
