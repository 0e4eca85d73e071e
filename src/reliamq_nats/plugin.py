"""Registers the NATS backend."""

from collections.abc import Mapping
from dataclasses import replace

from reliamq.spi import Backend, Capabilities, Durability, hookimpl
from reliamq_nats.audit import RULES
from reliamq_nats.backend import NatsBackend
from reliamq_nats.log import NatsLog
from reliamq_nats.settings import read_settings

REPLICATED_CAPABILITIES = Capabilities(Durability.REPLICATED, networked=True, drains_when_full=True)
SINGLE_REPLICA_CAPABILITIES = replace(
    REPLICATED_CAPABILITIES, durability=Durability.FSYNCED, default_durability=Durability.FSYNCED
)


@hookimpl
def reliamq_schemes() -> Mapping[str, Capabilities]:
    return {"nats": REPLICATED_CAPABILITIES, "tls": REPLICATED_CAPABILITIES}


@hookimpl
def reliamq_backend(url: str, settings: Mapping[str, object]) -> Backend:
    config = read_settings(url, settings)
    capabilities = SINGLE_REPLICA_CAPABILITIES if config.replicas == 1 else REPLICATED_CAPABILITIES
    return NatsBackend(
        "nats", config.url, capabilities, lambda: NatsLog(config), RULES, config, open_foreign=NatsLog.external
    )
