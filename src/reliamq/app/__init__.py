"""The application object, which wires together settings, brokers, databases, workers and the relay.

The delivery guarantees are implemented in the packages below this one. Only the names in `__all__` are public; the
others are for reliamq's own commands and integrations.
"""

from reliamq.app.application import Reliamq as Reliamq, status_reader as status_reader
from reliamq.app.base import (
    broker_optional as broker_optional,
    databases_of as databases_of,
    sessions_of as sessions_of,
)
from reliamq.app.guards import (
    MAX_IDLE_TIMEOUT as MAX_IDLE_TIMEOUT,
    THREAD_IDLE_MARGIN as THREAD_IDLE_MARGIN,
)
from reliamq.app.infrastructure import Infrastructure as Infrastructure
from reliamq.app.internals import Internals as Internals
from reliamq.app.registry import Registry as Registry
from reliamq.app.router import Router as Router
from reliamq.app.transactions import (
    Sessions as Sessions,
    native_sync_transaction as native_sync_transaction,
    sync_transaction as sync_transaction,
)
from reliamq.monitoring import Status as Status
from reliamq.stores.pauses import Paused as Paused

__all__ = ["Paused", "Reliamq", "Router", "Status"]
