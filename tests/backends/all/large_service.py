"""An application with large bodies whose processes kill themselves at the worst moments.

Run as `python -m tests.backends.all.large_service FOLDER ROLE`. The folder has the settings and the results.
"""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from hashlib import sha256
from pathlib import Path

import anyio
import psutil
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import DeadLetter, Delivery, Reliamq, Settings
from reliamq.claim_check import ClaimCheck
from reliamq.extensions import Extension, Listener
from tests.support.waiting import eventually


class Scan(BaseModel):
    document: str


def create_app(folder: Path, role: str = "") -> Reliamq:
    topic, settings = json.loads((folder / "settings.json").read_text())
    if role.startswith("dying"):
        settings |= {"worker": {"lease": "3s"}, "relay": {"lease": "6s"}}
    app = Reliamq(Settings(**settings))
    scans = app.topic(topic, Scan, key=lambda scan: "first", claim_check=ClaimCheck())

    @app.handler(scans, group="archive", effects="transaction", concurrency=16)
    async def archive(scan: Scan, delivery: Delivery, session: AsyncSession) -> None:
        if role == "dying worker":
            die()
        if len(scan.document) > 100 and not (folder / "repaired").exists():
            raise DeadLetter("the archive is closed")
        await eventually(lambda: not (folder / "hold").exists())

        row = {"id": delivery.message.id, "digest": sha256(scan.document.encode()).hexdigest()}
        await session.execute(text("INSERT INTO archive VALUES (:id, :digest)"), row)

    return app


class DieAfterPublishing(Extension):
    """Kills a relay after the upload and the broker's confirmation, before the row is deleted."""

    def listener(self) -> Listener:
        return Listener(published=lambda batch: die())


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def peak_memory(pid: int) -> int:
    """Return the peak resident size of a process in bytes. Only Linux reports it, so elsewhere return the current."""
    if sys.platform != "linux":
        return psutil.Process(pid).memory_info().rss

    (kibibytes,) = re.findall(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(kibibytes) * 1024


async def main(folder: Path, role: str) -> None:
    app = create_app(folder, role)
    if role == "dying relay":
        app._add_extension(DieAfterPublishing())

    async with app:
        (folder / "memory").write_text(str(peak_memory(os.getpid())))
        await (app.run_relay if role == "dying relay" else app.run_worker)(anyio.Event())


if __name__ == "__main__":
    anyio.run(main, Path(sys.argv[1]), sys.argv[2])
