"""What was produced and what took effect, read from the application's own tables and files."""

import json
import time
from collections import defaultdict
from dataclasses import dataclass
from itertools import pairwise

from reliamq.cli.proving.checker import Entry, Facts, check
from tests.support.load import RATE
from tests.system.chaos.workload.streams import SCHEDULE_SECONDS, STREAMS

POLL_SECONDS = 3 if RATE else 1
"""Between two reads of the history. Reading a long one takes CPU time from the application."""
SEQUENCES = [(stream, key) for stream in STREAMS for key in ([None] if stream.timed else stream.keys)]
"""Progress is judged separately for each key of each stream, so that one stalled partition counts."""


@dataclass(frozen=True)
class History:
    """The state at one moment. ``Entry.at`` is on the monotonic clock.

    Attributes:
        produced: By stream, the messages that must have an effect.
        effects: By stream, in the order in which they happened.
        vanished_orders: Orders whose commit succeeded, but which the database no longer has.
        rolled_back: The numbers of the orders that were rolled back on purpose.
    """

    produced: dict[str, list[Entry]]
    effects: dict[str, list[Entry]]
    vanished_orders: list[Entry]
    rolled_back: set[int]

    def missing(self, stream, cutoff):
        """Return the messages from before ``cutoff`` that have no effect."""
        done = {effect.number for effect in self.effects[stream.name]}
        return [entry for entry in self.produced[stream.name] if entry.at <= cutoff and entry.number not in done]

    def repeated(self, stream):
        return check(Facts(self.produced[stream.name], self.effects[stream.name])).doubled

    def out_of_order(self, stream):
        return 0 if stream.timed else check(Facts(self.produced[stream.name], self.effects[stream.name])).reordered

    def phantoms(self, stream):
        """Return the effects of orders that the database does not have."""
        if stream.source != "outbox":
            return []

        orders = {entry.number for entry in self.produced[stream.name]}
        return [effect for effect in self.effects[stream.name] if effect.number not in orders]

    def effect_times(self, stream, key):
        return sorted(effect.at for effect in self.effects[stream.name] if key in (None, effect.key))

    def idle_since(self, moment, *, timed=True):
        """Return the names of the sequences that have had no effect since a moment."""
        return [
            f"{stream.name}/{key or '*'}"
            for stream, key in SEQUENCES
            if (timed or not stream.timed) and max(self.effect_times(stream, key), default=0) <= moment
        ]

    def seconds_to_resume(self, moment):
        """Return how long after a moment the slowest sequence had its next effect."""
        return max(min(at for at in self.effect_times(*sequence) if at > moment) for sequence in SEQUENCES) - moment

    def longest_pause(self, start, end, *, timed=True):
        """Return the longest time between two moments in which one sequence had no effect."""
        pauses = []
        for stream, key in SEQUENCES:
            if timed or not stream.timed:
                times = [start, *(at for at in self.effect_times(stream, key) if start < at < end), end]
                pauses += [later - earlier for earlier, later in pairwise(times)]
        return max(pauses)

    def longest_wait(self, since):
        """Return the longest time from a message, sent since a moment and without a delay, to its first effect."""
        waits = []
        for stream in (stream for stream in STREAMS if not stream.timed):
            handled_at = {effect.number: effect.at for effect in reversed(self.effects[stream.name])}
            sent = [entry for entry in self.produced[stream.name] if entry.at >= since and entry.number in handled_at]
            waits += [handled_at[entry.number] - entry.at for entry in sent]
        return max(waits, default=0.0)


def read_history(deployment):
    # Each effect and each recorded commit is read before the table that must contain its order.
    records = _by_stream(read_lines(deployment.records / "produced"))
    external = read_lines(deployment.records / "external-effects")
    with deployment.database.connect() as connection:
        effect_rows = connection.execute("SELECT stream, number, key, at FROM effects ORDER BY position").fetchall()
        order_rows = connection.execute("SELECT number, key FROM orders").fetchall()

    effects = _by_stream([*effect_rows, *external])
    orders = [Entry(str(number), key, number, at=number / 1000) for number, key in order_rows]
    stored = {order.number for order in orders}

    produced = {}
    for stream in STREAMS:
        if stream.source == "outbox":
            produced[stream.name] = [order for order in orders if order.key in stream.keys]
        elif stream.source == "direct":
            produced[stream.name] = records[stream.name]
        else:
            produced[stream.name] = _scheduled_runs(effects[stream.name])

    vanished = [order for order in records["order"] if order.number not in stored]
    return History(produced, effects, vanished, {order.number for order in records["rolled-back"]})


def read_commit_times(deployment, since):
    records = read_lines(deployment.records / "produced")
    return [at for stream, _, _, at in records if stream == "order" and at >= since]


def _scheduled_runs(effects):
    """With missed="all", every run from the first until now must happen. A run's number is its Unix time."""
    if not effects:
        return []

    now = time.time()
    clock_difference = now - time.monotonic()
    numbers = range(min(effect.number for effect in effects), int(now) + 1, SCHEDULE_SECONDS)
    return [Entry(str(number), "", number, at=number - clock_difference) for number in numbers]


def read_lines(path):
    *complete_lines, _ = path.read_text().split("\n")
    return [json.loads(line) for line in complete_lines]


def _by_stream(rows):
    entries = defaultdict(list)
    for stream, number, key, at in rows:
        entries[stream].append(Entry(str(number), key, number, at=at))
    return entries
