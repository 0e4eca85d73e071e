"""Checks that a worker's connections fit within the open-file limit of its process."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable

from reliamq.brokers.composite import members_of
from reliamq.brokers.factory import brokers_of
from reliamq.parts.backend import NetworkBackend
from reliamq.spi import Backend, ConfigurationError
from reliamq.spi._open_files import RAISE_THE_LIMIT, open_file_limit

__all__ = ["check_open_file_limit"]

logger = logging.getLogger("reliamq")

RESERVED_FILES = 64
"""For the connections that do not belong to one subscription: the database, dead letters, the status and others."""


def check_open_file_limit(backend: Backend, topics: Iterable[str]) -> None:
    """Log a warning if a worker will probably run out of file descriptors.

    Args:
        backend: The application's backend.
        topics: The topic of each subscription that the worker opens.

    Raises:
        ConfigurationError: The worker will certainly run out of file descriptors.
    """
    limit = open_file_limit()
    backends = [member for topic in topics for member in members_of(brokers_of(backend).backend_for(topic))]
    estimates = [count for count in map(_connections_per_subscription, backends) if count]
    if limit is None or not estimates:
        return

    in_use = _count_open_files()
    needed = in_use + sum(estimates) + RESERVED_FILES
    if needed <= limit:
        return

    problem = (
        f"this worker needs about {needed} open files for its {len(estimates)} subscriptions (one for each topic and "
        f"group), but its limit is {limit}; {RAISE_THE_LIMIT}, or divide the handlers among several applications"
    )
    if in_use + len(estimates) > limit:
        raise ConfigurationError(problem)
    logger.warning("%s", problem)


def _connections_per_subscription(backend: Backend) -> int:
    return backend.settings.connections_per_subscription if isinstance(backend, NetworkBackend) else 0


def _count_open_files() -> int:
    try:
        return len(os.listdir("/dev/fd"))
    except OSError:  # the system does not list them, so the estimate is lower
        return 0
