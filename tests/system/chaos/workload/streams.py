"""The kinds of traffic, and the records that the checker reads."""

import json
import os
import time
from dataclasses import dataclass

from tests.support.load import CUSTOMERS, RATE

KEYS = tuple(f"account-{number}" for number in range(2 if RATE else 6))
SCHEDULE_SECONDS = 3
LOAD_SWITCH = "start-load"
"""The additional load begins when this file appears among the records."""

TABLES = """
    CREATE TABLE orders (number bigint PRIMARY KEY, key text NOT NULL);
    CREATE TABLE effects (
        position bigserial PRIMARY KEY,
        stream text NOT NULL,
        number bigint NOT NULL,
        key text NOT NULL,
        at double precision NOT NULL
    );
"""
"""No constraint makes an effect unique, so a duplicate is visible."""


@dataclass(frozen=True)
class Stream:
    """The messages that one handler receives from one source.

    Attributes:
        source: "outbox" (one message for each order), "direct" or "schedule".
        timed: Whether the messages wait for the wall clock. These have no order to check.
        transactional: Whether an effect must never repeat.
        keys: The keys of its orders or messages.
    """

    name: str
    source: str
    timed: bool = False
    transactional: bool = True
    keys: tuple[str, ...] = KEYS


STREAMS = [
    Stream("transaction", "outbox"),
    Stream("batch", "outbox"),
    Stream("asyncpg", "outbox"),
    Stream("psycopg-batch", "outbox"),  # the messages that the asyncpg handler adds
    Stream("psycopg-sync", "outbox"),
    Stream("lease", "outbox", transactional=False),
    Stream("delayed-outbox", "outbox", timed=True),
    Stream("direct", "direct"),
    Stream("delayed-direct", "direct", timed=True),
    Stream("schedule", "schedule", timed=True),
    *([Stream("prepaid", "outbox", keys=CUSTOMERS)] if RATE else []),
]

_last_number = 0


def next_number():
    """Return a message's unique number: the milliseconds on the monotonic clock, which all hosts share."""
    global _last_number
    _last_number = max(_last_number + 1, int(time.monotonic() * 1000))
    return _last_number


def append_record(name, stream, number, key):
    """Append to a file that no fault affects. One write is atomic, even if the process is killed."""
    line = json.dumps([stream, number, key, time.monotonic()]) + "\n"
    with open(os.path.join(os.environ["CHAOS_RECORDS"], name), "ab", buffering=0) as file:
        file.write(line.encode())
