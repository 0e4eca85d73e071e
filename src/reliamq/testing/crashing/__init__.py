"""Cuts handlers at each of their steps in turn, to find the lines that are not safe to repeat."""

from reliamq.testing.crashing.cuts import Cut as Cut, UnsafeToRepeat as UnsafeToRepeat
from reliamq.testing.crashing.matrix import crash_matrix as crash_matrix
