"""Kafka as a :class:`~reliamq.spi.Backend`."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from reliamq.parts.backend import NetworkBackend
from reliamq.spi import Capabilities, Durability
from reliamq_kafka.catalog.dead_letters import open_dead_letters
from reliamq_kafka.consuming.subscription import open_subscription
from reliamq_kafka.delays.delays import SharedDelays
from reliamq_kafka.publisher import open_publisher
from reliamq_kafka.settings import KafkaSettings, read_settings
from reliamq_kafka.status import open_status
from reliamq_kafka.storage.storage import open_storage

__all__ = ["CAPABILITIES", "KafkaBackend"]

CAPABILITIES = Capabilities(durability=Durability.REPLICATED, networked=True)


class KafkaBackend(NetworkBackend[KafkaSettings]):
    """Opens publishers, subscriptions and so on for one Kafka cluster; see :class:`~reliamq.spi.Backend`."""

    name = "kafka"
    capabilities = CAPABILITIES

    def __init__(self, url: str, settings: Mapping[str, object] | None = None) -> None:
        checked = read_settings(url, settings or {})
        subscribe = partial(open_subscription, shared=SharedDelays(checked))
        super().__init__(checked, open_storage, open_publisher, subscribe, open_dead_letters, open_status)
