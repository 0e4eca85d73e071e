"""The memory budget for all messages that a process has read ahead of its handlers (C10).

The budget has one part for the backends' buffers and one for the consumers' unsettled deliveries, so that full buffers
cannot starve the handlers that would empty them. No caller ever waits for the budget, and an empty account may always
fetch a message. So messages that stay in memory, for a retry or in a paused group, cannot stop another topic.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakKeyDictionary

__all__ = ["Account", "Budget", "buffer_account", "delivery_account"]

BUFFER_BYTES = 96 * 2**20
DELIVERY_BYTES = 64 * 2**20
FREE_DIVISOR = 3
"""An account may grow to a third of the free bytes, so that there is always room left for the next one."""
GUARANTEE_DIVISOR = 4
"""An account may always grow to a quarter of its even share, whatever the other accounts hold."""
OVERDRAFT_DIVISOR = 3
"""Waiting retries may exceed the budget by a third. One account may take a third of what the others leave of that."""


class Budget:
    """A number of bytes that accounts share. Those with a backlog converge on equal shares."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0
        self.overdraft = 0
        self.accounts = 0


class Account:
    """The bytes of one buffer or one consumer. It counts towards its budget until `close`."""

    __slots__ = ("_budget", "_held", "_overdraft", "_reserved")

    def __init__(self, budget: Budget) -> None:
        self._budget = budget
        self._held = 0
        self._overdraft = 0
        self._reserved = 0
        budget.accounts += 1

    @property
    def even_share(self) -> int:
        """The bytes that all accounts could fetch at once. It limits a request that is too long to reserve for."""
        return max(1, self._budget.limit // self._budget.accounts)

    @property
    def room(self) -> int:
        """How many more bytes may be fetched. Unless this is 0, one message may be fetched whatever its size."""
        budget = self._budget
        used = self._held + self._reserved
        # Fetched bytes are no longer free, so this solves: used + room = (free - room) / FREE_DIVISOR
        shared = (budget.limit - budget.used - FREE_DIVISOR * used) // (FREE_DIVISOR + 1)
        guaranteed = max(1, self.even_share // GUARANTEE_DIVISOR) - used
        return max(0, shared, guaranteed)

    def hold(self, size: int) -> None:
        """Record how many bytes are now in memory in total."""
        if size < self._overdraft:
            self.exempt(size)
        size -= self._overdraft
        self._budget.used += size - self._held
        self._held = size

    def exempt(self, size: int) -> None:
        """Count this many of the held bytes as an overdraft, as far as possible, because they cannot be delivered yet.

        Otherwise a few retries would fill a small account, and stop the other keys of their partition.
        """
        budget = self._budget
        unused = budget.limit // OVERDRAFT_DIVISOR - budget.overdraft + self._overdraft
        change = min(size, max(self._overdraft, unused // OVERDRAFT_DIVISOR)) - self._overdraft

        self._overdraft += change
        self._held -= change
        budget.overdraft += change
        budget.used -= change

    @contextmanager
    def reserving(self, size: int) -> Iterator[None]:
        """Count the expected bytes of a running fetch, so that concurrent fetches do not all see the same room."""
        self._reserved += size
        self._budget.used += size
        try:
            yield
        finally:
            self._reserved -= size
            self._budget.used -= size

    def close(self) -> None:
        """Return all bytes to the budget. Later calls of any method no longer affect it."""
        self.exempt(0)
        self._budget.used -= self._held + self._reserved
        self._budget.accounts -= 1

        self._budget = Budget(0)
        self._budget.used = self._held + self._reserved
        self._budget.accounts = 1


# A worker process has one event loop. A budget for each loop needs no lock.
_buffers: WeakKeyDictionary[asyncio.AbstractEventLoop, Budget] = WeakKeyDictionary()
_deliveries: WeakKeyDictionary[asyncio.AbstractEventLoop, Budget] = WeakKeyDictionary()


def buffer_account() -> Account:
    """Open an account for messages that a backend has fetched and not delivered."""
    return Account(_buffers.setdefault(asyncio.get_running_loop(), Budget(BUFFER_BYTES)))


def delivery_account() -> Account:
    """Open an account for the unsettled deliveries of a consumer."""
    return Account(_deliveries.setdefault(asyncio.get_running_loop(), Budget(DELIVERY_BYTES)))
