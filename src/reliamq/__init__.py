"""reliamq brings every message from a committed transaction to a finished effect: none lost, none applied twice.

Each public name is loaded on first use (PEP 562), so that a backend loads only what it imports: `reliamq.spi`.

The packages, by role:

    guarantees    publishing  durability  consuming  outbox  idempotency
    application   app  topics  handlers  settings
    plugins       spi  backends  parts  logkit  → reliamq_kafka, reliamq_rabbitmq, reliamq_redis, …
    features      sagas  schedules  history  deployment  tenancy  serializers  encryption  claim_check
    integrations  django  fastapi  litestar  starlette  asgi  web  sync
    tools         cli  ui  operations  testing  asyncapi
    control       maintenance  monitoring  group_catalog
    internals     extensions  brokers  stores  database  outages  telemetry  runtime
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from sqlalchemy import MetaData

    from reliamq import outbox as outbox
    from reliamq.app import Reliamq as Reliamq, Router as Router
    from reliamq.app.metadata import metadata_for as metadata_for
    from reliamq.handlers import (
        Backoff as Backoff,
        Batch as Batch,
        CircuitBreaker as CircuitBreaker,
        DeadLetter as DeadLetter,
        IdempotencyKey as IdempotencyKey,
        Outage as Outage,
        Rate as Rate,
        RateLimit as RateLimit,
        RetryAfter as RetryAfter,
    )
    from reliamq.parts.credentials import Credentials as Credentials
    from reliamq.sagas import Saga as Saga, SagaContext as SagaContext, SagaInstance as SagaInstance
    from reliamq.schedules import ScheduledRun as ScheduledRun
    from reliamq.settings import Settings as Settings, Tenant as Tenant
    from reliamq.spi import (
        BrokerUnavailable as BrokerUnavailable,
        ConfigurationError as ConfigurationError,
        Confirmation as Confirmation,
        DeadLetterRecord as DeadLetterRecord,
        Delivery as Delivery,
        Durability as Durability,
        DurabilityError as DurabilityError,
        FencingToken as FencingToken,
        GroupSpec as GroupSpec,
        InvalidMessage as InvalidMessage,
        Message as Message,
        Rejected as Rejected,
        ReliamqError as ReliamqError,
        StorageFull as StorageFull,
        StoreUnavailable as StoreUnavailable,
        TooLarge as TooLarge,
        Unconfirmed as Unconfirmed,
        Unroutable as Unroutable,
    )
    from reliamq.topics import (
        CloudEvents as CloudEvents,
        InBody as InBody,
        InHeader as InHeader,
        Plain as Plain,
        Topic as Topic,
        message as message,
    )

    metadata: MetaData
    """All tables of reliamq with their default names, for `target_metadata` of Alembic."""

_MODULE_BY_NAME = {
    "Backoff": "reliamq.handlers",
    "Batch": "reliamq.handlers",
    "BrokerUnavailable": "reliamq.spi",
    "CircuitBreaker": "reliamq.handlers",
    "CloudEvents": "reliamq.topics",
    "ConfigurationError": "reliamq.spi",
    "Confirmation": "reliamq.spi",
    "Credentials": "reliamq.parts.credentials",
    "DeadLetter": "reliamq.handlers",
    "DeadLetterRecord": "reliamq.spi",
    "Delivery": "reliamq.spi",
    "Durability": "reliamq.spi",
    "DurabilityError": "reliamq.spi",
    "FencingToken": "reliamq.spi",
    "GroupSpec": "reliamq.spi",
    "IdempotencyKey": "reliamq.handlers",
    "InBody": "reliamq.topics",
    "InHeader": "reliamq.topics",
    "InvalidMessage": "reliamq.spi",
    "Message": "reliamq.spi",
    "Outage": "reliamq.handlers",
    "Plain": "reliamq.topics",
    "Rate": "reliamq.handlers",
    "RateLimit": "reliamq.handlers",
    "Rejected": "reliamq.spi",
    "Reliamq": "reliamq.app",
    "ReliamqError": "reliamq.spi",
    "RetryAfter": "reliamq.handlers",
    "Router": "reliamq.app",
    "Saga": "reliamq.sagas",
    "SagaContext": "reliamq.sagas",
    "SagaInstance": "reliamq.sagas",
    "ScheduledRun": "reliamq.schedules",
    "Settings": "reliamq.settings",
    "StorageFull": "reliamq.spi",
    "StoreUnavailable": "reliamq.spi",
    "Tenant": "reliamq.settings",
    "TooLarge": "reliamq.spi",
    "Topic": "reliamq.topics",
    "Unconfirmed": "reliamq.spi",
    "Unroutable": "reliamq.spi",
    "message": "reliamq.topics",
    "metadata": "reliamq",
    "metadata_for": "reliamq.app.metadata",
    "outbox": "reliamq",
}

__all__ = [  # in the order of the table above, which a test compares
    "Backoff",
    "Batch",
    "BrokerUnavailable",
    "CircuitBreaker",
    "CloudEvents",
    "ConfigurationError",
    "Confirmation",
    "Credentials",
    "DeadLetter",
    "DeadLetterRecord",
    "Delivery",
    "Durability",
    "DurabilityError",
    "FencingToken",
    "GroupSpec",
    "IdempotencyKey",
    "InBody",
    "InHeader",
    "InvalidMessage",
    "Message",
    "Outage",
    "Plain",
    "Rate",
    "RateLimit",
    "Rejected",
    "Reliamq",
    "ReliamqError",
    "RetryAfter",
    "Router",
    "Saga",
    "SagaContext",
    "SagaInstance",
    "ScheduledRun",
    "Settings",
    "StorageFull",
    "StoreUnavailable",
    "Tenant",
    "TooLarge",
    "Topic",
    "Unconfirmed",
    "Unroutable",
    "message",
    "metadata",
    "metadata_for",
    "outbox",
]


def __getattr__(name: str) -> Any:
    if name not in _MODULE_BY_NAME:
        raise AttributeError(f"module 'reliamq' has no attribute '{name}'")

    if name == "metadata":
        value: Any = __getattr__("metadata_for")(import_module("reliamq.settings").DEFAULT_TABLES)
    elif name == "outbox":
        value = import_module("reliamq.outbox")
    else:
        value = getattr(import_module(_MODULE_BY_NAME[name]), name)

    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return __all__
