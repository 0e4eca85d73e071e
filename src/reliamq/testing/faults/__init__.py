"""Backends that are broken on purpose, to show that the tests for backends can fail.

Each fault wraps a sound backend and changes one thing.  Then at least one test of each promise in `Fault.breaks`
must fail, and no test of another promise.
"""

from __future__ import annotations

from reliamq.testing.faults import arrival, departure, shelter
from reliamq.testing.faults.fault import (
    Fault,
    PassingDeadLetters,
    PassingPublisher,
    PassingStorage,
    PassingSubscription,
)

__all__ = ["FAULTS", "Fault", "PassingDeadLetters", "PassingPublisher", "PassingStorage", "PassingSubscription"]

FAULTS: dict[str, Fault] = {**departure.FAULTS, **shelter.FAULTS, **arrival.FAULTS}
