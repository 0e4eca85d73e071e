"""Deliberately broken backends, which prove that the conformance tests can fail.

Each fault wraps a correct backend and changes one behavior. At least one test of each promise in `Fault.breaks` must
then fail, and no test of any other promise.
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
