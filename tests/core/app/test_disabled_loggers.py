"""`logging.config.dictConfig` disables existing loggers by default, which must not hide reliamq's errors."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

PROGRAM = """
import asyncio, logging.config
from contextlib import asynccontextmanager
from reliamq import Reliamq, Settings

other = logging.getLogger("reliamqish")

@asynccontextmanager
async def lifespan(app):
    handlers = {"console": {"class": "logging.StreamHandler", "stream": "ext://sys.stdout"}}
    loggers = {"reliamq.outbox": {"level": "CRITICAL"}}
    root = {"handlers": ["console"]}
    logging.config.dictConfig({"version": 1, "handlers": handlers, "root": root, "loggers": loggers})
    yield

async def main():
    async with Reliamq(Settings(broker="memory://"), lifespan=lifespan):
        for name in ("reliamq.consuming", "reliamq.outbox", "reliamqish"):
            logging.getLogger(name).error("from %s", name)

asyncio.run(main())
"""


@pytest.mark.full
def test_opening_enables_only_the_loggers_of_reliamq_and_keeps_their_levels() -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True, timeout=PROGRAM_TIMEOUT_SECONDS
    )

    assert [line for line in done.stdout.splitlines() if line.startswith("from")] == ["from reliamq.consuming"]
