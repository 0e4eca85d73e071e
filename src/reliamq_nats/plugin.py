"""The hooks of the NATS backend."""

from collections.abc import Mapping
from dataclasses import replace

from reliamq.spi import Backend, Capabilities, Durability, hookimpl
from reliamq_nats.audit import RULES
from reliamq_nats.backend import NatsBackend
from reliamq_nats.log import NatsLog
from reliamq_nats.settings import read_settings

CLUSTER = Capabilities(Durability.REPLICATED, networked=True, drains_when_full=True)
ONE_COPY = replace(CLUSTER, durability=Durability.FSYNCED, default_durability=Durability.FSYNCED)


@hookimpl
def reliamq_schemes() -> Mapping[str, Capabilities]:
    return {"nats": CLUSTER, "tls": CLUSTER}


@hookimpl
def reliamq_backend(url: str, settings: Mapping[str, object]) -> Backend:
    own = read_settings(url, settings)
    can = ONE_COPY if own.replicas == 1 else CLUSTER
    return NatsBackend("nats", own.url, can, lambda: NatsLog(own), RULES, own, open_foreign=NatsLog.foreign)
