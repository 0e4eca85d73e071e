"""The list of processes in a registration. Nothing here does I/O.

It informs operators, and tells a stopping worker whether it is the last process of its registration.

A write renews only its author's line, so the number of names is limited to keep the write rate independent of the
number of processes. Lines store ages instead of times, so that the clocks of the hosts need not agree.
"""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from importlib import metadata
from typing import Any

from reliamq.deployment.registry.entries import Registration
from reliamq.deployment.registry.snapshot import LIVE_SECONDS

__all__ = ["Process", "Roster", "current_process"]

logger = logging.getLogger("reliamq.deployment")

MAX_NAMES = 10
RENEWAL_SECONDS = 90.0
"""A process whose line is this old writes the next heartbeat early."""
EXPIRY_SECONDS = 120.0


@dataclass(frozen=True, slots=True)
class Process:
    """A running process.

    Attributes:
        name: `host:pid`. If it is empty, this stands for one or more processes that cannot be told apart.
        roles: `relay`, `worker` or both, or else `publisher`. Of version 0.3, only `worker` is known.
        version: Its version of reliamq.
        token: Identifies the writer of a named line, because containers may have the same host name and process id.
    """

    name: str
    roles: tuple[str, ...]
    version: str
    token: str = ""


def current_process(roles: Iterable[str], token: str) -> Process:
    """Describe this process. Without other roles, it is a publisher."""
    name = f"{socket.gethostname()}:{os.getpid()}"
    return Process(name, tuple(sorted(roles)) or ("publisher",), _read_version(), token)


@cache
def _read_version() -> str:
    try:
        return metadata.version("reliamq")
    except metadata.PackageNotFoundError:  # a bundled application
        return "unknown"


@dataclass(frozen=True, slots=True)
class Roster:
    """The running processes of one registration.

    Attributes:
        ages: How many seconds ago each process renewed its line.
    """

    ages: Mapping[Process, float] = field(default_factory=dict)

    @classmethod
    def of(cls, registration: Registration, elapsed: float) -> Roster:
        """Return the roster of a registration that was written `elapsed` seconds ago, without expired lines."""
        if elapsed >= LIVE_SECONDS or not isinstance(registration.processes, tuple):
            return cls()

        ages = {}
        for line in registration.processes:
            match line:
                case (str(name), tuple(roles), str(version), int(age) | float(age), *rest):
                    if 0 <= age < EXPIRY_SECONDS - elapsed:
                        token = str(rest[0]) if rest else ""
                        ages[Process(name, tuple(map(str, roles)), version, token)] = age + elapsed
                case _:  # it must not stop the heartbeats
                    logger.debug("ignoring the malformed process %r in a registration", line)
        return cls(ages)

    @classmethod
    def after_outage(cls, registration: Registration) -> Roster:
        """Return the roster of an expired registration, whose lines are due and last only until their renewal."""
        return cls(dict.fromkeys(cls.of(registration, 0).ages, RENEWAL_SECONDS))

    @property
    def lines(self) -> tuple[tuple[Any, ...], ...]:
        """The value of `Registration.processes`."""
        return tuple(
            (each.name, each.roles, each.version, round(age, 1), each.token) for each, age in self.ages.items()
        )

    def is_due(self, process: Process) -> bool:
        """Return whether a process has to add or renew its line."""
        return self.ages.get(self._listed_as(process), RENEWAL_SECONDS) >= RENEWAL_SECONDS

    def renewed_by(self, process: Process) -> Roster:
        """Return the roster after a heartbeat of a process."""
        return Roster({**self.ages, self._listed_as(process): 0.0})

    def without(self, token: str) -> Roster:
        """Return the roster without the named lines of a writer."""
        return Roster({process: age for process, age in self.ages.items() if process.token != token})

    def _listed_as(self, process: Process) -> Process:
        has_room = sum(1 for listed in self.ages if listed.name) < MAX_NAMES
        return process if has_room or process in self.ages else replace(process, name="", token="")
