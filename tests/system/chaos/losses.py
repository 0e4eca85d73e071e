"""Decides which missing effects a server's own data loss explains.

Only two things cannot be recovered: a directly published message, and a business transaction that the database has
lost. Even these count as lost unless the fault allowed it and reliamq reported it.
"""

from tests.system.chaos.faults.definition import DATABASE
from tests.system.chaos.workload.streams import STREAMS

_DIRECT = {stream.name for stream in STREAMS if stream.source == "direct"}
_ORDER = "order"


class Losses:
    """Spans all faults of one deployment."""

    def __init__(self):
        self._all = []
        self._current = []
        self._accepted = set()

    @property
    def last_at(self):
        return max((loss.until for loss in self._all), default=float("-inf"))

    def allow(self, losses):
        """Begin to judge a fault that allowed these losses."""
        self._all += losses
        self._current = losses

    def unexplained(self, history, cutoff, *, reported):
        """Return the stream name and the entry of each message from before ``cutoff`` that must still arrive."""
        missing = self._missing(history, cutoff)
        return [(name, entry) for name, entry in missing if not (reported and self._is_allowed(name, entry))]

    def accept(self, history, *, reported):
        """Return the messages that were lost for good as allowed, and exclude them from later faults."""
        missing = self._missing(history, float("inf"))
        lost = {(name, entry.number) for name, entry in missing if reported and self._is_allowed(name, entry)}
        self._accepted |= lost
        return lost

    def phantoms(self, history):
        """Return the effects without an order, except where the database lost the order afterwards."""
        windows = [loss for loss in self._all if loss.server == DATABASE]
        vanished = {order.number for order in history.vanished_orders}

        def is_explained(number):
            # A commit with an unknown outcome is in no record, but it began before the database went back.
            in_window = any(loss.since - 1 <= number / 1000 <= loss.until for loss in windows)
            return number not in history.rolled_back and (in_window or number in vanished)

        effects = [effect for stream in STREAMS for effect in history.phantoms(stream)]
        return [effect for effect in effects if not is_explained(effect.number)]

    def _missing(self, history, cutoff):
        missing = [(stream.name, entry) for stream in STREAMS for entry in history.missing(stream, cutoff)]
        missing += [(_ORDER, entry) for entry in history.vanished_orders]
        return [(name, entry) for name, entry in missing if (name, entry.number) not in self._accepted]

    def _is_allowed(self, name, entry):
        began_at = entry.number / 1000
        for loss in self._current:
            if began_at > loss.until:
                continue

            in_window = entry.at >= loss.since
            if in_window and (name in _DIRECT or (name == _ORDER and loss.server == DATABASE)):
                return True
            # The database loses the effect, which may be much younger than the message. A shared server loses the
            # acknowledgement with it, so the message must be delivered again.
            if loss.server == DATABASE and name in _DIRECT and not loss.is_shared:
                return True
        return False
