"""`reliamq prove --input` reports an invalid body with its line number, before any process starts."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from reliamq.cli.proving.bodies import copy_bodies
from reliamq.spi import ConfigurationError

INVALID_LINES = {
    "a body over the limit": (json.dumps({"text": "x" * 3_000_000}).encode(), "over the topic's limit"),
    "invalid UTF-8": (b'{"text": "\xff"}', "not valid UTF-8"),
    "broken JSON": (b"{broken", "not valid JSON"),
    "excessive nesting": (b"[" * 100_000, "not valid JSON"),
    "no object": (b"[1]", "must be a JSON object, not list"),
    "a lone surrogate": (b'{"text": "\\ud800"}', "cannot be sent as a message"),
    "a lone surrogate as its key": (b'{"key": "\\ud800"}', "cannot be sent as a message"),
    "a key that is too long": (json.dumps({"key": "k" * 201}).encode(), "201 characters"),
    "a NUL in its key": (b'{"key": "a\\u0000b"}', "NUL"),
}


@pytest.mark.parametrize("case", INVALID_LINES)
def test_an_invalid_line_is_reported(tmp_path: Path, case: str) -> None:
    line, expected = INVALID_LINES[case]
    (tmp_path / "bodies").write_bytes(b'{"a": 1}\n\n' + line + b'\n{"a": 3}\n')

    with pytest.raises(ConfigurationError, match="line 3: ") as caught:
        copy_bodies(tmp_path / "bodies", tmp_path / "copy", keys=10)

    assert expected in str(caught.value)
    assert len(str(caught.value)) < 500


def test_empty_lines_and_a_byte_order_mark_are_ignored(tmp_path: Path) -> None:
    (tmp_path / "bodies").write_bytes(b'\xef\xbb\xbf{"a": 1}\r\n\r\n \n{"a": 2}')

    assert copy_bodies(tmp_path / "bodies", tmp_path / "copy", keys=10) == 2
    assert (tmp_path / "copy").read_bytes() == b'{"a": 1}\n{"a": 2}\n'


@pytest.mark.parametrize("content", ["", "\n\n"])
def test_a_file_without_a_body_is_refused(tmp_path: Path, content: str) -> None:
    (tmp_path / "bodies").write_text(content)

    with pytest.raises(ConfigurationError, match="contains no message bodies"):
        copy_bodies(tmp_path / "bodies", tmp_path / "copy", keys=10)
