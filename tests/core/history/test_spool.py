"""The temporary file in which a backfill keeps past messages."""

from __future__ import annotations

import resource
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import fields, replace
from datetime import datetime
from pathlib import Path

import anyio
import pytest

from reliamq.history.tracking.spool import MessageList, ReferenceList, Spool
from reliamq.spi import CLAIM_BYTES, Message, ReliamqError
from tests import ROOT
from tests.core.history.reconciling import Service
from tests.integrations.cli import RELIAMQ

TIME = datetime.fromisoformat("2026-03-01T12:00:00.123456+05:30")
PLAIN = Message("orders", b"", "plain", "Order", "shop", TIME)
LONG_IDS = [f"{number:0200}" for number in range(15_000)]
APPLICATION = """
from pathlib import Path

from tests.core.history.reconciling import Service

app = Service(Path.cwd()).handle("billing").app
"""


def test_a_message_comes_back_unchanged_and_once() -> None:
    odd = "é\x00\udcff"
    full = Message("other", b"\x00\xff", odd, odd, odd, TIME.replace(year=1), b"", odd, 2**70, "late", {odd: odd})
    assert all(getattr(full, field.name) != getattr(PLAIN, field.name) for field in fields(Message))

    with closing(Spool()) as spool:
        messages = MessageList(spool)
        for at, message in enumerate([full, full, PLAIN]):
            messages.add(message, at)

        assert list(messages.pages()) == [[(0, 0, full), (1, 2, PLAIN)]]


@pytest.mark.anyio
async def test_chosen_messages_are_loaded_in_order_and_in_batches_of_a_limited_size() -> None:
    with closing(Spool()) as spool:
        messages = MessageList(spool)
        for message_id in "abcd":
            messages.add(replace(PLAIN, id=message_id, body=bytes(CLAIM_BYTES // 2)), 0.0)

        chosen = ReferenceList(spool)
        for references in ([(3, "d"), (0, "a")], [], [(2, "c"), (3, "d")]):
            chosen.extend(references)

        (page,) = chosen.pages()
        assert len(chosen) == 3
        assert [list(batch) async for batch in messages.load(page)] == [[0, 2], [3]]


@contextmanager
def files_limited_to(size: int) -> Iterator[None]:
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


def test_without_a_writable_disk_the_entries_stay_in_memory() -> None:
    with files_limited_to(0), closing(Spool()) as spool:
        references = ReferenceList(spool)
        references.extend(enumerate(LONG_IDS))

        assert list(references.ids()) == LONG_IDS


def test_after_the_disk_has_filled_up_every_use_fails_with_the_fix() -> None:
    with files_limited_to(500_000), closing(Spool()) as spool:
        references = ReferenceList(spool)
        references.extend([(0, "first")])

        with pytest.raises(ReliamqError, match="set TMPDIR"):
            references.extend(enumerate(LONG_IDS))
        with pytest.raises(ReliamqError, match="set TMPDIR"):
            list(references.ids())


@pytest.mark.full
@pytest.mark.anyio
async def test_a_large_repair_needs_no_temporary_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    service = Service(tmp_path).handle("billing")
    await service.work()
    await service.send(LONG_IDS)
    service.wipe()
    await service.start()

    # Permissions do not stop root, but SQLite cannot create a file with such a long path either
    unusable = tmp_path.joinpath(*["x" * 200] * 3)
    unusable.mkdir(parents=True)
    monkeypatch.setenv("SQLITE_TMPDIR", str(unusable))
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    (tmp_path / "shop.py").write_text(APPLICATION)

    repair = await anyio.run_process([*RELIAMQ, "reconcile", "shop:app", "--repair"], cwd=tmp_path, check=False)

    assert repair.returncode == 0, repair.stderr.decode()
    assert [group.unfinished for group in (await service.app.status()).groups or ()] == [len(LONG_IDS)]
