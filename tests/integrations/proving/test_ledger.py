"""The prover reads the ledger while its processes write it."""

import io
from pathlib import Path

import pytest

from reliamq.cli.proving.ledger import LedgerReader


def test_a_line_that_is_completed_during_a_read_is_read_whole(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "worker-0-1"
    path.write_bytes(b'["delivered", 1.0, ["a"]]\n["delivered", 2.')
    unwritten = [b'5, ["b"]]\n']

    class GrowsAtItsEnd(io.FileIO):
        def readinto(self, buffer):
            count = super().readinto(buffer)
            if not count and unwritten:
                with io.FileIO(path, "a") as writer:
                    writer.write(unwritten.pop())
            return count

    reader = LedgerReader(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", lambda file, mode: io.BufferedReader(GrowsAtItsEnd(file)))
        reader.read()
        reader.read()

    assert reader.events["delivered"] == [("a", 1.0), ("b", 2.5)]
