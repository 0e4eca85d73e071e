"""Records what reliamq says about one service, in the file `checks`. It never repairs."""

import json
import logging
import sys
import time
from datetime import UTC, datetime
from importlib import import_module
from pathlib import Path

import anyio

STATUS_SECONDS = 2
RECONCILE_SECONDS = 15
TIMEOUT_SECONDS = 120
ROUTINE_NOTES = ["has sent nothing", "outside the range"]

logger = logging.getLogger("observer")


async def read_status(app):
    status = await app.reconciliation_status()
    if status is None:
        return None

    return {
        "is_continuous": True,
        "started_at": status.checked_at.timestamp(),
        "ended_at": status.checked_at.timestamp(),
        "since": 0,
        "until": status.verified_until.timestamp() if status.verified_until else 0,
        "missing": status.missing,
        "unknown": status.unknown,
        "unchecked": len(status.unchecked),
        "is_complete": status.is_complete,
    }


async def reconcile(app):
    started_at = time.time()
    since = float(await anyio.Path("since").read_text())
    result = await app.reconcile(since=datetime.fromtimestamp(since, UTC))

    return {
        "is_continuous": False,
        "started_at": started_at,
        "ended_at": time.time(),
        "since": result.since.timestamp(),
        "until": result.until.timestamp(),
        "missing": result.missing,
        "unknown": result.unknown,
        "unchecked": len(result.unchecked),
        "pending": sum(totals.pending for totals in result.groups),
        "dead": sum(totals.dead for totals in result.groups),
        "is_complete": result.is_complete,
        "reasons": sorted({reason for totals in result.groups for reason in totals.unknown_reasons}),
        "commands": [totals.replay_command for totals in result.groups if totals.replay_command],
        "notes": [note for note in result.notes if not any(text in note for text in ROUTINE_NOTES)],
    }


def dated(record, previous):
    """A round that could not read every server changes the status, but leaves its time."""
    if previous is None or record["ended_at"] != previous["ended_at"]:
        return record
    return record | {"started_at": time.time(), "ended_at": time.time(), "is_complete": False}


async def repeat(check, app, seconds, file):
    previous = None
    while True:
        try:
            with anyio.fail_after(TIMEOUT_SECONDS):
                record = await check(app)
        except Exception as error:  # a fault may make the database unavailable
            logger.warning("%s failed: %.300r", check.__name__, error)
        else:
            if record not in (None, previous):
                file.write(json.dumps(dated(record, previous)).encode() + b"\n")
                previous = record
        await anyio.sleep(seconds)


async def main(app, file):
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(repeat, read_status, app, STATUS_SECONDS, file)
        tasks.start_soon(repeat, reconcile, app, RECONCILE_SECONDS, file)


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s %(message)s")
    with Path("checks").open("ab", buffering=0) as checks:
        anyio.run(main, import_module(sys.argv[1]).app, checks)
