"""Reconciles again and again, also during the faults, and records each result. It never repairs."""

import json
import logging
import os
import time

import anyio

from tests.support.load import RATE
from tests.system.chaos.workload.application import app

INTERVAL_SECONDS = 10 if RATE else 3
TIMEOUT_SECONDS = 150 if RATE else 45
"""Ends a run that hangs. Under load, a run reads some 20,000 rows, and a backlog of thousands."""

logger = logging.getLogger("reconciler")


async def reconcile_once():
    started_at = time.monotonic()
    with anyio.fail_after(TIMEOUT_SECONDS):
        result = await app.reconcile()

    record = {
        "started_at": started_at,
        "handled": sum(totals.handled for totals in result.groups),
        "unknown": result.unknown,
        "missing": [[totals.group, message_id] for totals in result.groups for message_id in totals.missing_ids],
        "is_complete": all(len(totals.missing_ids) == totals.missing for totals in result.groups),
    }
    with open(os.path.join(os.environ["CHAOS_RECORDS"], "reconciliations"), "ab", buffering=0) as file:  # noqa: ASYNC230
        file.write(json.dumps(record).encode() + b"\n")

    if reasons := {reason for totals in result.groups for reason in totals.unknown_reasons}:
        logger.warning("%d messages are unknown: %s", result.unknown, reasons)


async def main():
    while True:
        try:
            await reconcile_once()
        except Exception as error:  # a fault may make the database unavailable
            logger.warning("reconciliation failed: %.300r", error)
        await anyio.sleep(INTERVAL_SECONDS)


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s %(message)s")
    anyio.run(main)
