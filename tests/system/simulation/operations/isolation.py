"""Gives each simulated process its own copy of reliamq's global state, and makes ids and dates repeatable."""

from __future__ import annotations

import importlib
import random
import time
import uuid
from collections import defaultdict
from collections.abc import Iterator, MutableMapping
from datetime import datetime
from functools import cache
from pathlib import Path
from types import ModuleType

import pytest

import reliamq
from tests.system.simulation.processes import current_process

PROCESS_STATE = ("reliamq.database.pools.shared_engines._instances", "reliamq.outbox.wakeup.local._wakeups")
UNUSED_PACKAGES = {"claim_check", "dev", "django", "proving", "testing", "ui"}


def isolate_processes(patch: pytest.MonkeyPatch) -> None:
    for name in PROCESS_STATE:
        patch.setattr(name, _ProcessDict())

    losses = _ProcessDict()
    count = property(lambda _: losses.get("count", 0), lambda _, value: losses.update(count=value))
    patch.setattr("reliamq.parts.data_loss._BrokerLosses.count", count)


def make_repeatable(patch: pytest.MonkeyPatch, seed: int) -> None:
    for module in _modules_that_read_the_date():
        patch.setattr(module, "datetime", _VirtualDatetime)

    bits = random.Random(f"ids {seed}").getrandbits
    patch.setattr("uuid.uuid4", lambda: uuid.UUID(int=bits(128), version=4))
    patch.setattr(
        "uuid_utils.uuid7", lambda: uuid.UUID(int=int(time.time() * 1000) << 80 | 7 << 76 | 2 << 62 | bits(62))
    )
    patch.setattr("secrets.randbits", bits)
    patch.setattr("os.getpid", lambda: 1)
    patch.setattr("socket.gethostname", lambda: process.name if (process := current_process()) else "operator")


class _ProcessDict(MutableMapping):
    def __init__(self) -> None:
        self._by_process = defaultdict(dict)

    def __getitem__(self, key: object) -> object:
        return self._by_process[current_process()][key]

    def __setitem__(self, key: object, value: object) -> None:
        self._by_process[current_process()][key] = value

    def __delitem__(self, key: object) -> None:
        del self._by_process[current_process()][key]

    def __iter__(self) -> Iterator:
        return iter(self._by_process[current_process()])

    def __len__(self) -> int:
        return len(self._by_process[current_process()])


class _AnyDatetime(type):
    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, datetime)


class _VirtualDatetime(datetime, metaclass=_AnyDatetime):
    def __new__(cls, *arguments, **options) -> datetime:
        return datetime(*arguments, **options)

    @classmethod
    def now(cls, tz=None) -> datetime:
        return datetime.fromtimestamp(time.time(), tz)


@cache
def _modules_that_read_the_date() -> list[ModuleType]:
    root = Path(reliamq.__file__).parent
    modules = []
    for file in sorted(root.rglob("*.py")):
        names = file.relative_to(root.parent).with_suffix("").parts
        if UNUSED_PACKAGES.isdisjoint(names) and b"datetime.now(" in file.read_bytes():
            modules.append(importlib.import_module(".".join(names)))
    return [module for module in modules if vars(module).get("datetime") is datetime]
