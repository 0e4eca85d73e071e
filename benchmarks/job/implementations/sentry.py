"""reliamq's job with Sentry's tracing. It has its own module, because reliamq notices the import of the SDK."""

from __future__ import annotations

from functools import cached_property
from typing import Any

import sentry_sdk
from sentry_sdk.envelope import Envelope
from sentry_sdk.transport import Transport

from benchmarks.job.implementations.reliamq import ReliamqJob
from benchmarks.job.workload import Servers
from reliamq import Reliamq


class DiscardingTransport(Transport):
    def capture_envelope(self, envelope: Envelope) -> None:
        """Send nothing."""


class SentryJob(ReliamqJob):
    def __init__(self, servers: Servers, *, traces_sample_rate: float = 0.1, **options: Any) -> None:
        super().__init__(servers, **options)
        self._traces_sample_rate = traces_sample_rate

    @cached_property
    def app(self) -> Reliamq:
        sentry_sdk.init(
            dsn="https://key@sentry.invalid/1",
            transport=DiscardingTransport,
            traces_sample_rate=self._traces_sample_rate,
        )
        return super().app
