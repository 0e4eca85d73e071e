"""Handler definitions: signatures, options, retry policies, and the exceptions that control what happens to a message.

A signature is inspected once, at registration, so mistakes surface at import time and cost nothing per message.
"""

from reliamq.handlers.backoff import Backoff as Backoff
from reliamq.handlers.handler import Effects as Effects, Handler as Handler, Providers as Providers
from reliamq.handlers.idempotency_key import IdempotencyKey as IdempotencyKey
from reliamq.handlers.options import (
    Batch as Batch,
    CircuitBreaker as CircuitBreaker,
    Outage as Outage,
    Rate as Rate,
    RateLimit as RateLimit,
)
from reliamq.handlers.signals import DeadLetter as DeadLetter, RetryAfter as RetryAfter
