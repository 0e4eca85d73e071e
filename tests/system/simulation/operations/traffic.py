"""The customers, who place orders and ask for refunds in any open process of the shop."""

from __future__ import annotations

import random
import time
from functools import partial

import anyio
from sqlalchemy import text

from reliamq import Reliamq, outbox
from reliamq.spi import Rejected, Unconfirmed
from tests.system.simulation.operations.applications import Order, Refund
from tests.system.simulation.operations.system import System
from tests.system.simulation.processes import Process

INSERT_ORDER = text("INSERT INTO orders (kind) VALUES (:kind)")
MEAN_GAP_SECONDS = 2.0
MIXED_VERSIONS_GAP_SECONDS = 0.4
STEP_SECONDS = 0.2


class Traffic:
    """Sends requests at random times: more while only some workers handle refunds, and fewer as an action drags on."""

    def __init__(self, system: System, seed: int) -> None:
        self._is_flowing = True
        self._started_at = time.monotonic()
        self._system = system
        self._random = random.Random(f"traffic {seed}")

    async def run(self) -> None:
        while True:
            await anyio.sleep(self._random.uniform(0, 2 * STEP_SECONDS))
            is_mixed = len({replica.release.handles_refunds for replica in self._system.billing.replicas}) > 1
            is_mixed &= self._are_refunds_handled()
            gap = (
                MIXED_VERSIONS_GAP_SECONDS
                if is_mixed
                else MEAN_GAP_SECONDS + (time.monotonic() - self._started_at) / 10
            )
            if self._is_flowing and self._random.random() < STEP_SECONDS / gap:
                self.send(1)

    def begin_action(self) -> None:
        """Send some requests before an action, and decide whether more follow during it."""
        self.send(2)
        self._is_flowing = self._random.random() < 0.8
        self._started_at = time.monotonic()

    def send(self, count: int, model: type[Order | Refund] | None = None) -> None:
        if replicas := [replica for replica in self._system.shop.replicas if replica.app]:
            for replica in self._random.choices(replicas, k=count):
                replica.requests.put_nowait(partial(self._request, model))

    async def _request(self, model: type[Order | Refund] | None, app: Reliamq) -> None:
        if model is None:
            model = Refund if self._random.random() < (0.5 if self._are_refunds_handled() else 0.1) else Order
        is_direct = model is Refund and self._random.random() < 0.5

        if self._random.random() < 0.3:
            number = await self._commit(app, model, is_direct)
        else:  # as in a separate web process, whose commits wake no relay
            number = await Process("web", lambda _: self._commit(app, model, is_direct)).task

        self._system.trace.add(f"      {model.__name__} {number}{', published directly' if is_direct else ''}")
        if is_direct:
            try:
                await app.topics["orders"].publish(Refund(number=number))
            except (Rejected, Unconfirmed) as error:
                self._system.trace.add(f"      Refund {number} has failed: {error}")
                self._system.checker.refunds.discard(number)

    async def _commit(self, app: Reliamq, model: type[Order | Refund], is_direct: bool) -> int:
        checker = self._system.checker
        async with app.transaction() as session:
            number = (await session.execute(INSERT_ORDER, {"kind": model.__name__})).lastrowid
            if is_direct:
                checker.direct.add(number)
            else:
                outbox.add(session, app.topics["orders"], model(number=number), id=f"order-{number}")

            if model is Refund and self._are_refunds_handled():
                checker.refunds.add(number)
        return number

    def _are_refunds_handled(self) -> bool:
        """Return whether billing's current release handles refunds, and a process that does is ready."""
        billing = self._system.billing
        return billing.release.handles_refunds and any(
            replica.release.handles_refunds and not replica.problems() for replica in billing.replicas
        )
