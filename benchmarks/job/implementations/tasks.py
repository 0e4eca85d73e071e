"""The base of the task queues, which use synchronous sessions and send a task after the commit."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from sqlalchemy import Engine, create_engine, make_url
from sqlalchemy.orm import Session

from benchmarks.job.implementations.shared import (
    SESSION_EFFECT,
    SESSION_ORDER,
    SESSION_PROCESSED,
    PeerJob,
    in_threads,
)
from benchmarks.job.workload import CALLERS, PlaceOrder, parameters_of
from benchmarks.orders import Order


class TaskQueueJob(PeerJob):
    _engine: Engine

    @abstractmethod
    def declare_task(self) -> None:
        """Configure the library in this process, with `apply_once` as a task."""

    @abstractmethod
    def send(self, fields: dict[str, Any]) -> None:
        """Send the task, and wait for the broker's confirmation."""

    @abstractmethod
    def run_worker(self) -> None:
        """Run tasks until SIGTERM."""

    @asynccontextmanager
    async def producer(self) -> AsyncIterator[PlaceOrder]:
        self._prepare(CALLERS)
        with in_threads(self._place) as place:
            yield place

    def main(self, role: str) -> None:
        self._prepare(self.concurrency)
        self.run_worker()

    def apply_once(self, fields: dict[str, Any]) -> None:
        order = Order.model_validate(fields)
        with Session(self._engine) as session:
            if session.scalar(SESSION_PROCESSED, {"number": order.number}):
                session.execute(SESSION_EFFECT, parameters_of(order))
            session.commit()

    def _place(self, order: Order) -> None:
        with Session(self._engine) as session:
            session.execute(SESSION_ORDER, parameters_of(order))
            session.commit()
        self.send(order.model_dump())

    def _prepare(self, connections: int) -> None:
        url = make_url(self.servers.database).set(drivername="postgresql+psycopg")
        self._engine = create_engine(url, pool_size=connections, max_overflow=0, pool_use_lifo=True)
        self.declare_task()
