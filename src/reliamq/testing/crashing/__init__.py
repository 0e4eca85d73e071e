"""The crash matrix: simulates a crash at each step of a handler, to find the lines that are not idempotent."""

from reliamq.testing.crashing.cuts import Cut as Cut, UnsafeToRepeat as UnsafeToRepeat
from reliamq.testing.crashing.matrix import crash_matrix as crash_matrix
