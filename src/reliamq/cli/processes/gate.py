"""Lets child processes import the application while their supervisor does, instead of afterwards.

A child then waits until the supervisor has accepted the application and its options. So an error is reported once, and
no handler runs before it.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

__all__ = ["closed_gate", "wait_at_gate"]


@contextmanager
def closed_gate(children: int) -> Iterator[int]:
    """Yield a file descriptor for `wait_at_gate`. A clean exit lets this many processes pass."""
    read_end, write_end = os.pipe()
    try:
        yield read_end
        os.write(write_end, bytes(children))
    finally:
        os.close(read_end)
        os.close(write_end)


def wait_at_gate(descriptor: int) -> bool:
    """Wait for the supervisor. Return False if it has failed or was killed."""
    with open(descriptor, "rb", buffering=0) as pipe:
        return bool(pipe.read(1))
