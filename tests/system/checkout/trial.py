"""Runs checkouts through the example while messages are reordered and duplicated, and processes are killed.

The verdict comes from the provider's ledger and the warehouse's tables, which know nothing of reliamq.
"""

from __future__ import annotations

import json
import os
import random
import re
import shutil
import sqlite3
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
from sqlalchemy import text

from reliamq.database import open_engine, open_sync_engine
from reliamq.outbox import SqlOutboxStore
from tests import ROOT
from tests.support.forked_cli import run_forked
from tests.support.waiting import wait_until
from tests.system.checkout.processes import SERVICES, Action, Deployment

EXAMPLE = ROOT / "examples" / "checkout"
WAIT_SECONDS = 600
LONGEST_DELAY_SECONDS = 2.0
SHOWN = re.compile(r"^order (\d+): (.*); parcels", re.MULTILINE)
CUSTOMER_MESSAGES = ("OrderPlaced", "Cancel")
OVERDUE = "cancelled: the payment is overdue"
SHIPPED = "shipped"


def copy_example(folder: Path) -> Path:
    return Path(shutil.copytree(EXAMPLE, folder / "checkout", ignore=shutil.ignore_patterns("*.db*", "*cache*")))


async def queue_sent_rows(url: str) -> None:
    """Use a store without an application, because a replay that knows the groups sends no duplicates."""
    day = timedelta(days=1)
    async with open_engine(url) as engine:
        await SqlOutboxStore(engine, keep=day).replay(since=day, allow_repeats=True)


@dataclass(frozen=True)
class Size:
    """How many orders there are, how many of them are placed between two kills, and the workers of each service."""

    orders: int
    wave: int
    workers: int


class Trial:
    """One run. The seed decides the orders, the delays and the victims; the machine decides the exact timing."""

    def __init__(self, folder: Path, size: Size, seed: int, broker: str, databases: Mapping[str, str] | None = None):
        self._folder = copy_example(folder)
        shutil.copy(Path(__file__).with_name("observed.py"), self._folder)
        self._size = size
        self._random = random.Random(seed)
        self._databases = databases or {service: f"sqlite:///{self._folder}/{service}.db" for service in SERVICES}
        self._environment = {
            **os.environ,
            **{f"{service.upper()}_DATABASE": url for service, url in self._databases.items()},
            "CHECKOUT_SEED": str(seed),
            "RELIAMQ_BROKER": broker,
            "RELIAMQ_OUTBOX__KEEP": "1d",  # for the replay, which duplicates messages
            "RELIAMQ_WORKER__LEASE": "4s",
            "RELIAMQ_RELAY__LEASE": "4s",
        }
        self._deployment = Deployment(self._folder, self._environment, size.workers)
        self._actions: list[Action] = []

    def run(self) -> dict[str, int]:
        """Run the checkouts, assert that each has ended correctly, and return how often each hazard occurred."""
        with closing(self._deployment):
            self._deployment.cli("init", "--kettles", str(self._size.orders))
            self._run_scripted_orders()

            waves = range(len(self._placed()), self._size.orders, self._size.wave)
            for first in waves:
                self._run_wave(range(first, min(first + self._size.wave, self._size.orders)))
                if first == waves[len(waves) // 2]:
                    self._duplicate_all_messages()

            self._wait_until_finished()

        statuses = self._read_statuses()
        self._judge(statuses)
        return self._count(statuses)

    # --- the load ----------------------------------------------------------------------------------------------------

    def _run_scripted_orders(self) -> None:
        """Cause each hazard once, so that even a small run contains all of them."""
        self._deployment.start("shop")
        self._act([Action(0)])
        self._run_until(lambda: bool(self._ids("failed", "Cancel")))

        self._act([_order(0), _order(1, pay_within=0.001), _order(2, card="flaky")])
        self._run_until(lambda: bool(self._ids("handled", "SagaTimeout")))
        self._deployment.start("payments")

    def _run_wave(self, numbers: range) -> None:
        actions = [action for number in numbers for action in self._draw(number)]
        self._random.shuffle(actions)
        earlier = len(self._placed())
        self._act(actions)

        self._run_until(lambda: len(self._ids("handled", "OrderPlaced")) >= earlier + len(numbers) // 2)
        time.sleep(self._random.uniform(0, 1))
        self._deployment.kill(self._random.choice(self._deployment.roles))

    def _draw(self, number: int) -> list[Action]:
        generator = self._random
        placing = _order(
            number,
            article="teapot" if generator.random() < 0.05 else "kettle",  # teapots are sold out
            card=generator.choices(["good", "flaky", "declined"], [6, 3, 1])[0],
            pay_within=generator.uniform(0.001, 2) if generator.random() < 0.3 else 86_400,
            delay_seconds=generator.uniform(0, LONGEST_DELAY_SECONDS),
        )
        cancelling = Action(number, delay_seconds=generator.uniform(0, 2 * LONGEST_DELAY_SECONDS))
        return [placing, cancelling] if generator.random() < 0.25 else [placing]

    def _act(self, actions: Sequence[Action]) -> None:
        self._deployment.act(actions)
        self._actions += actions

    def _placed(self) -> dict[int, Mapping[str, object]]:
        return {action.order: action.fields for action in self._actions if action.fields is not None}

    def _duplicate_all_messages(self) -> None:
        for service in SERVICES:
            anyio.run(queue_sent_rows, self._databases[service])

    def _reliamq(self, *arguments: str) -> str:
        done = run_forked(
            arguments, folder=self._folder, files=self._folder, environment=self._environment, timeout=WAIT_SECONDS
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    # --- waiting -----------------------------------------------------------------------------------------------------

    def _run_until(self, condition: Callable[[], bool]) -> None:
        """Keep restarting the processes that exit, until the condition is true."""

        def supervise() -> bool:
            if condition():
                return True
            self._deployment.restart_ended()
            return False

        wait_until(supervise, WAIT_SECONDS, describe=self._deployment.log)

    def _wait_until_finished(self) -> None:
        self._run_until(lambda: len(self._ids("handled", *CUSTOMER_MESSAGES)) == len(self._actions))
        self._run_until(self._is_idle)

    def _is_idle(self) -> bool:
        """Return whether no message is pending.

        A message can move between two queues while they are read, so they are read twice, with no attempt in between.
        """
        log = self._folder / "attempts.ndjson"
        size = log.stat().st_size
        return all(self._is_drained(service) and log.stat().st_size == size for service in SERVICES * 2)

    def _is_drained(self, service: str) -> bool:
        status = json.loads(self._reliamq("status", f"{service}:app", "--json"))
        assert [group for group in status["groups"] if group["dead_letters"]] == [], self._deployment.log()
        assert status["outbox"]["parked"] == 0
        return status["outbox"]["waiting"] == 0 and not any(group["unfinished"] for group in status["groups"])

    # --- the verdict -------------------------------------------------------------------------------------------------

    def _judge(self, statuses: Mapping[int, str]) -> None:
        placed = self._placed()
        assert sorted(statuses) == sorted(placed) == list(range(self._size.orders))

        parcels = Counter(order for (order,) in self._rows("shop", "SELECT order_id FROM parcels"))
        refunds = Counter(charge for (charge,) in self._ledger("SELECT charge FROM refunds"))
        charges = self._ledger("SELECT id, reference, cents FROM charges")
        by_order = defaultdict(list)
        for charge, order, cents in charges:
            by_order[order].append({"cents": cents, "refunds": refunds[charge]})

        for order, status in statuses.items():
            cents = placed[order]["cents"]
            facts = (order, status, parcels[order], by_order[order])
            if status == SHIPPED:
                assert (parcels[order], by_order[order]) == (1, [{"cents": cents, "refunds": 0}]), facts
            else:
                assert status.startswith("cancelled: "), facts
                assert parcels[order] == 0, facts
                assert by_order[order] in ([], [{"cents": cents, "refunds": 1}]), facts

        # Every reservation of a cancelled order was released, and the payment service's books match the provider's
        assert self._rows("shop", "SELECT available FROM articles") == [(self._size.orders - parcels.total(),)]
        books = self._rows("payments", "SELECT charge, order_id, is_refunded FROM payments")
        assert sorted(books) == sorted((f"ch_{charge}", order, charge in refunds) for charge, order, _ in charges)

    def _count(self, statuses: Mapping[int, str]) -> dict[str, int]:
        attempts = self._attempts()
        events = Counter(attempt["event"] for attempt in attempts)
        handled = Counter((row["group"], row["id"]) for row in attempts if row["event"] == "handled")
        early = {row["id"] for row in attempts if "has not started yet" in row["error"]}
        refunded = [order for (order,) in self._ledger("SELECT reference FROM charges JOIN refunds ON charge = id")]
        endings = Counter(statuses.values())

        return {
            "shipped": endings[SHIPPED],
            "cancelled": len(statuses) - endings[SHIPPED],
            "timeouts": endings[OVERDUE],
            "payments refunded after a timeout": sum(statuses[order] == OVERDUE for order in refunded),
            "refunds": len(refunded),
            "early messages": len(early),
            "duplicates": handled.total() - len(handled),
            "repeated provider requests": self._ledger("SELECT sum(count - 1) FROM requests")[0][0],
            "kills": self._deployment.kills,
            "kills between charge and commit": len(list(self._folder.glob("crashed-after-charge-*"))),
            "interrupted attempts": events["started"] - events["handled"] - events["failed"],
        }

    def _read_statuses(self) -> dict[int, str]:
        output = self._deployment.cli("show", *map(str, range(self._size.orders)))
        return {int(order): status for order, status in SHOWN.findall(output)}

    def _attempts(self) -> list[dict[str, str]]:
        log = self._folder / "attempts.ndjson"
        lines = log.read_text().split("\n")[:-1] if log.exists() else []  # the last line may be incomplete
        return json.loads(f"[{','.join(lines)}]")

    def _ids(self, event: str, *types: str) -> set[str]:
        return {row["id"] for row in self._attempts() if row["event"] == event and row["type"] in types}

    def _rows(self, service: str, query: str) -> list[tuple[Any, ...]]:
        with open_sync_engine(self._databases[service]) as engine, engine.connect() as connection:
            return [tuple(row) for row in connection.execute(text(query))]

    def _ledger(self, query: str) -> list[tuple[Any, ...]]:
        with closing(sqlite3.connect(self._folder / "provider.db")) as ledger:
            return ledger.execute(query).fetchall()


def _order(
    number: int, *, article: str = "kettle", card: str = "good", pay_within: float = 86_400, delay_seconds: float = 0
) -> Action:
    fields = {"article": article, "cents": 1000 + number, "card": card, "pay_within": pay_within}
    return Action(number, fields, delay_seconds)
