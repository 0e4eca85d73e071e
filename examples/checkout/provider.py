"""A fake payment provider. It keeps its ledger in a file, so that the example needs no server.

Like a real provider, it answers a repeated idempotency key with the first result. The card selects its behavior:

- "good" is charged.
- "declined" is refused.
- "flaky" is charged, but the first request fails before the charge, and the second loses its response.

Each refund fails in the same two ways as a flaky charge.
"""

import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

CARDS = ("good", "declined", "flaky")
LATENCY_SECONDS = 0.05
TABLES = """
CREATE TABLE IF NOT EXISTS requests (key TEXT PRIMARY KEY, count INTEGER);
CREATE TABLE IF NOT EXISTS charges (id INTEGER PRIMARY KEY, key TEXT UNIQUE, reference INTEGER, cents INTEGER);
CREATE TABLE IF NOT EXISTS refunds (key TEXT PRIMARY KEY, charge INTEGER);
"""
COUNT_REQUEST = "INSERT INTO requests VALUES (?, 1) ON CONFLICT (key) DO UPDATE SET count = count + 1 RETURNING count"
SUM_OF_CHARGES = "SELECT coalesce(sum(cents), 0) FROM charges WHERE reference = ?"
SUM_OF_REFUNDS = "SELECT coalesce(sum(cents), 0) FROM refunds JOIN charges ON charge = id WHERE reference = ?"


class CardDeclined(Exception):
    """The card was not charged, and another attempt would not help."""


class Provider:
    """The provider's client. Its methods block, like those of most payment SDKs."""

    def __init__(self, ledger: Path) -> None:
        self._ledger = ledger

    def charge(self, card: str, cents: int, *, reference: int, idempotency_key: str) -> str:
        """Charge a card, and return the id of the charge.

        Raises:
            CardDeclined: The card was refused.
            ConnectionError: The card may or may not have been charged.
        """
        with self._request(idempotency_key, is_flaky=card == "flaky") as ledger:
            if card == "declined":
                raise CardDeclined
            ledger.execute("INSERT OR IGNORE INTO charges VALUES (NULL, ?, ?, ?)", (idempotency_key, reference, cents))
            (number,) = ledger.execute("SELECT id FROM charges WHERE key = ?", (idempotency_key,)).fetchone()
        return f"ch_{number}"

    def refund(self, charge: str, *, idempotency_key: str) -> None:
        """Refund a charge.

        Raises:
            ConnectionError: The charge may or may not have been refunded.
        """
        with self._request(idempotency_key, is_flaky=True) as ledger:
            ledger.execute("INSERT OR IGNORE INTO refunds VALUES (?, ?)", (idempotency_key, charge.removeprefix("ch_")))

    def statement(self, reference: int) -> tuple[int, int]:
        """Return how many cents were charged and refunded for a reference."""
        with self._connect() as ledger:
            (charged,) = ledger.execute(SUM_OF_CHARGES, (reference,)).fetchone()
            (refunded,) = ledger.execute(SUM_OF_REFUNDS, (reference,)).fetchone()
        return charged, refunded

    @contextmanager
    def _request(self, key: str, *, is_flaky: bool) -> Iterator[sqlite3.Connection]:
        time.sleep(LATENCY_SECONDS)
        with self._connect() as ledger:
            [(count,)] = ledger.execute(COUNT_REQUEST, (key,)).fetchall()
            if is_flaky and count == 1:
                raise ConnectionError("the provider is unavailable")

            yield ledger

            if is_flaky and count == 2:
                raise ConnectionError("the provider's response was lost")

    @contextmanager
    def _connect(self) -> Iterator[sqlite3.Connection]:
        with closing(sqlite3.connect(self._ledger, timeout=30, isolation_level=None)) as ledger:  # autocommit
            ledger.executescript(TABLES)
            yield ledger
