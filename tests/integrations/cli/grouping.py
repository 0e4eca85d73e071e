"""Runs `reliamq groups` and `reliamq declare` in this process, for an application that a test has built."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import anyio.to_thread
from typer.testing import CliRunner, Result

from reliamq import Reliamq
from reliamq.cli.commands import command
from tests.core.history.reconciling import Service


async def reliamq(app: Reliamq | Service, line: str, *, input: str | None = None, code: int | None = 0) -> Result:
    """Run a command line, and check its exit code unless `code` is None. The application must not be open."""
    name, *arguments = line.split()
    position = 1 if name in ("groups", "outbox") else 0
    arguments.insert(position, "shop:app")

    def invoke() -> Result:
        module = app if isinstance(app, Service) else SimpleNamespace(app=app)
        sys.modules["shop"] = module  # type: ignore[assignment]
        try:
            with patch.object(sys, "path", list(sys.path)):
                return CliRunner().invoke(command(name), arguments, input=input, catch_exceptions=False)
        finally:
            del sys.modules["shop"]

    result = await anyio.to_thread.run_sync(invoke)
    if result.stderr_bytes is None:  # Click 8.1, as in `make oldest`, captures both streams together
        result.stderr_bytes = result.stdout_bytes
    assert code in (None, result.exit_code), result.output
    return result


def without_log(service: Service) -> Service:
    """Make the commands treat the embedded broker as one that gives a new group only new messages."""
    backend: Any = service.app.backend
    backend.capabilities = replace(backend.capabilities, keeps_finished=False)
    return service


def handled(service: Service) -> Sequence[str]:
    return [message_id for _, message_id in service.effects]


async def dead_letters(service: Service) -> Sequence[tuple[str, str]]:
    async with service.app.backend.dead_letters() as store:
        return sorted((record.group, record.message.id) for record in await store.find())


async def settle_dead_letter(service: Service, action: str, message_id: str) -> None:
    """Replay or drop a dead letter."""
    async with service.app, service.app.dead_letters() as queue, service.app.backend.dead_letters() as store:
        await getattr(queue, action)(await store.find(message_id=message_id))
