"""Defines the :class:`~reliamq.spi.Backend` for RabbitMQ, from which reliamq gets everything else in this package."""

from __future__ import annotations

from collections.abc import Mapping

from reliamq.parts.backend import NetworkBackend
from reliamq.spi import Capabilities, Durability
from reliamq_rabbitmq.catalog.dead_letters import open_dead_letters
from reliamq_rabbitmq.consuming.subscription import open_subscription
from reliamq_rabbitmq.publisher import open_publisher
from reliamq_rabbitmq.settings import RabbitmqSettings, read_settings
from reliamq_rabbitmq.status import open_status
from reliamq_rabbitmq.storage import open_storage

__all__ = ["CAPABILITIES", "RabbitmqBackend"]

CAPABILITIES = Capabilities(
    durability=Durability.REPLICATED, networked=True, keeps_finished=False, drains_when_full=True
)


class RabbitmqBackend(NetworkBackend[RabbitmqSettings]):
    """Connects reliamq to one RabbitMQ cluster.  Creating the backend does no I/O."""

    name = "rabbitmq"
    capabilities = CAPABILITIES

    def __init__(self, url: str, settings: Mapping[str, object] | None = None) -> None:
        checked = read_settings(url, settings or {})
        super().__init__(checked, open_storage, open_publisher, open_subscription, open_dead_letters, open_status)
