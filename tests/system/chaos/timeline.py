"""The events of a run, in order."""

import re
import time
from collections import Counter

LINE_CHARACTERS = 260
REPETITIONS = 3


class Timeline:
    def __init__(self):
        self._events = []

    def add(self, text):
        self._events.append((time.monotonic(), text))

    def render(self, since):
        """Return one line for each event. Of events that differ only in ids and numbers, keep the first few."""
        seen = Counter()
        lines = []
        for at, text in list(self._events):
            if at < since:
                continue

            subject, _, rest = text.partition(" ")
            pattern = subject, re.sub(r"'[^']*'|[\w.-]*\d[\w.-]*", "", rest)
            seen[pattern] += 1
            if seen[pattern] <= REPETITIONS:
                lines.append(f"{at - since:7.1f} s  {' '.join(text.split())[:LINE_CHARACTERS]}")

        omitted = sum(max(0, count - REPETITIONS) for count in seen.values())
        if omitted:
            lines.append(f"({omitted} repetitions omitted)")
        return "\n".join(lines)
