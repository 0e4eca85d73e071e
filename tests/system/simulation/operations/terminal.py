"""Runs `reliamq` command lines through the real parser, each as a process on the simulation's event loop."""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from functools import cache
from types import SimpleNamespace

import pytest
import typer
from sqlalchemy.util import await_only, greenlet_spawn

from reliamq.cli.commands import command
from tests.system.simulation.operations.services import Service
from tests.system.simulation.operations.trace import Trace
from tests.system.simulation.processes import Process

APP = "MODULE:APP"
RISKY_WORDS = ("--allow-", "--force", "--mark-reviewed", "--dead-letter-retries", "forget-broker", " drop ", " purge ")


def accepts_risk(line: str) -> bool:
    """Return whether a command line accepts a loss or a repeat."""
    return any(word in line for word in RISKY_WORDS)


@dataclass
class Result:
    exit_code: int
    output: str

    @property
    def succeeded(self) -> bool:
        return self.exit_code == 0


class Terminal:
    """Runs one command at a time, and answers its prompts with yes."""

    def __init__(self, trace: Trace) -> None:
        self._trace = trace

    async def run(self, service: Service, line: str) -> Result:
        """Run a command, given without `reliamq`, with the current release of a service."""
        assert not accepts_risk(line), line
        self._trace.add(f"  {service.name}$ reliamq {line}")
        name, *arguments = shlex.split(line)
        module = SimpleNamespace(APP=service.create_app(service.release))
        output = []

        def echo(text: str = "", **_: object) -> None:
            output.append(text)
            for printed in text.splitlines():
                self._trace.add(f"    {printed}")

        def main() -> int:
            return _load(name).main(arguments, f"reliamq {name}", standalone_mode=False) or 0

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("reliamq.cli.application._import_module", lambda _: module)
            patch.setattr("reliamq.cli.target.configured_target", lambda: APP)
            patch.setattr("anyio.run", lambda function, *values, **_: await_only(function(*values)))
            patch.setattr(typer, "echo", echo)
            patch.setattr(typer, "confirm", lambda *_, **__: True)
            exit_code = await Process("command", lambda _: greenlet_spawn(main)).task

        self._trace.add(f"    exit code {exit_code}")
        if exit_code == 0:
            service.groups.note_command([word for word in (name, *arguments) if word != APP])
        return Result(exit_code, "\n".join(output))


@cache
def _load(name: str):
    return typer.main.get_command(command(name))
