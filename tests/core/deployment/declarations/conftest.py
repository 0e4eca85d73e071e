from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from reliamq import Reliamq, Settings
from tests.support.memory_log import FaultPolicy, MemoryBroker, no_faults


@pytest.fixture
def new_app(virtual_time: None) -> Callable[..., Reliamq]:
    """Creates applications that share a broker."""
    broker = MemoryBroker()

    def create(faults: FaultPolicy = no_faults, **settings: Any) -> Reliamq:
        backend = broker.backend(faults, partitions=4)
        backend.capabilities = replace(backend.capabilities, shared_between_processes=True)
        return Reliamq(Settings(**settings), backend=backend)

    return create
