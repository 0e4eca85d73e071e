"""The brokers, and the databases with their backups."""

from __future__ import annotations

import asyncio
import random
import sqlite3
import time
from collections import defaultdict
from dataclasses import replace
from functools import partial
from math import inf
from pathlib import Path

from reliamq.logkit import LogBackend
from reliamq.logkit.settings import LogSettings
from reliamq.spi import Capabilities, Durability
from tests.support.memory_log import FaultyLog, MemoryBroker, no_faults

SERVER = Capabilities(Durability.FSYNCED, networked=True, survives_restart=True, default_durability=Durability.FSYNCED)
LOCAL_FILE = replace(SERVER, networked=False)
LAPTOP_BROKER = "embedded:///broker.db"
DEFAULTS = LogSettings.model_construct(set(), shares=2)
SEQUENCE_GAP = 1000

# No unique constraint hides a repeated effect
BUSINESS_TABLES = """
    PRAGMA journal_mode = WAL;
    CREATE TABLE orders (id INTEGER PRIMARY KEY AUTOINCREMENT, kind TEXT);
    CREATE TABLE effects (id INTEGER PRIMARY KEY AUTOINCREMENT, handler TEXT, number INTEGER, payment INTEGER);
"""


class Database:
    """The database of one service, as an administrator uses it.

    Attributes:
        restored_to: When the backup of the latest restore was taken, on the monotonic clock.
    """

    def __init__(self, file: Path) -> None:
        self.url = f"sqlite:///{file}"
        self._connection = sqlite3.connect(file, isolation_level=None, timeout=0)
        self._connection.executescript(BUSINESS_TABLES)
        self._backup = sqlite3.connect(":memory:")
        self._backed_up_at = -inf
        self._restores = 0
        self.restored_to = -inf

    def read(self, query: str, *parameters: object) -> list[tuple]:
        return self._connection.execute(query, parameters).fetchall()

    def back_up(self) -> None:
        self._connection.backup(self._backup)
        self._backed_up_at = time.monotonic()

    def restore(self) -> None:
        self._connection.executescript("BEGIN IMMEDIATE; COMMIT")  # raises an error where `backup` would hang
        self._backup.backup(self._connection)
        self._restores += 1
        self.restored_to = self._backed_up_at

    def advance_sequences(self) -> None:
        for table in ("orders", "effects", "reliamq_outbox"):
            self._connection.execute("DELETE FROM sqlite_sequence WHERE name = ?", [table])
            self._connection.execute(
                "INSERT INTO sqlite_sequence VALUES (?, ?)", [table, self._restores * SEQUENCE_GAP]
            )

    def close(self) -> None:
        self._connection.close()
        self._backup.close()


class Brokers:
    """Every URL leads to its own broker, which starts empty."""

    def __init__(self, seed: int) -> None:
        self._brokers = defaultdict[str, MemoryBroker](MemoryBroker)
        self._random = random.Random(f"latency {seed}")

    def open_backend(self, url: str, _settings: object = None) -> LogBackend:
        broker = self._brokers[url]
        capabilities = LOCAL_FILE if url == LAPTOP_BROKER else SERVER
        connect = partial(_Connection, broker, self._random)
        return replace(broker.backend(), url=url, capabilities=capabilities, make_log=connect, settings=DEFAULTS)


class _Connection(FaultyLog):
    """Delays either the request or the reply, which takes half as many timers as delaying both."""

    def __init__(self, broker: MemoryBroker, generator: random.Random) -> None:
        super().__init__(broker, no_faults)
        self._random = generator

    async def _call(self, operation: str, *arguments: object) -> object:
        latency = self._random.uniform(0.001, 0.02)
        if self._random.random() < 0.5:
            await asyncio.sleep(latency)
            return await getattr(self._log, operation)(*arguments)

        reply = await getattr(self._log, operation)(*arguments)
        await asyncio.sleep(latency)
        return reply
