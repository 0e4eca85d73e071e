"""A publisher that runs a round of continuous reconciliation. Its input has its folder and its consumer's settings."""

import json
import sys
from datetime import timedelta
from pathlib import Path

import anyio

from tests.core.history.reconciling import Service, next_status


def publisher(folder: Path, billing: dict[str, str]) -> Service:
    reconcile = {"every": timedelta(milliseconds=100)}
    return Service(folder, groups=["billing"], services={"billing": billing}, reconcile=reconcile)


if __name__ == "__main__":
    folder, billing = json.load(sys.stdin)
    anyio.run(next_status, publisher(Path(folder), billing))
