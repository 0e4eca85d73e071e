"""Handlers: their signatures, their retry policies, and the exceptions that they may raise on purpose.

A signature is read once, when the handler is registered.  So mistakes are found at import, and messages lose no time.
"""

from reliamq.handlers.backoff import Backoff as Backoff
from reliamq.handlers.batch import Batch as Batch
from reliamq.handlers.handler import Effects as Effects, Handler as Handler, Providers as Providers
from reliamq.handlers.outage import Outage as Outage
from reliamq.handlers.rate import Rate as Rate
from reliamq.handlers.signals import DeadLetter as DeadLetter, RetryAfter as RetryAfter
