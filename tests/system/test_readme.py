"""The README's program is short.  That it runs is shown with the quickstart, which has the same one."""

import re

from tests import ROOT


def quickstart() -> str:
    (block,) = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(encoding="utf-8"), re.DOTALL)
    return block


def test_the_quickstart_is_at_most_twenty_lines() -> None:
    lines = [line for line in quickstart().splitlines() if line.strip()]

    assert len(lines) <= 20
