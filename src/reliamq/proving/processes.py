"""Starts the processes of a proof, kills them, starts them again, and leaves none behind.

All are forked by the *nursery*: a process that has imported everything and does nothing else, so that a restart takes
milliseconds.  The nursery itself is forked before the prover has threads, event loops or open databases, which a fork
would break.
"""

from __future__ import annotations

import os
import signal
import time
from dataclasses import dataclass, field
from itertools import count
from multiprocessing import Pipe, get_context
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from pathlib import Path

from reliamq.proving.ledger import Ledger
from reliamq.proving.plan import Plan
from reliamq.proving.roles import import_all, run_role

__all__ = ["Fleet", "Member"]

HOPELESS = 10
LONGEST_WORDS = 300


@dataclass(slots=True)
class Member:
    """A process of a proof.  index: its number among the processes of its role.  exit_code: None while it runs.

    number: no other process has the same number, not even a process that replaces this one.
    """

    role: str
    index: int
    number: int
    exit_code: int | None = None
    started_at: float = field(default_factory=time.monotonic)

    @property
    def name(self) -> str:
        """The role and index of the process, such as `worker-0`."""
        return f"{self.role}-{self.index}"

    @property
    def ledger(self) -> str:
        """The name of the file in which the process notes what it does."""
        return f"{self.name}-{self.number}"


class Fleet:
    """Starts, kills and replaces the processes of a proof.

    kills: the Unix time and name of each process that was killed.  crashes: a line on each that ended with an error.
    Create it before there are threads, event loops or open databases, and close it at the end.
    """

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._pipe, theirs = Pipe()
        self._nursery = get_context("fork").Process(target=_serve, args=(self._pipe, theirs, plan))
        self._nursery.start()
        theirs.close()
        self._numbers = count()
        self._members: dict[int, Member] = {}
        self.kills: list[tuple[float, str]] = []
        self.crashes: list[str] = []

    def start(self) -> None:
        for role, members in self._plan.processes.items():
            for index in range(members):
                self._start(role, index)

    def _start(self, role: str, index: int) -> None:
        member = Member(role, index, next(self._numbers))
        self._members[member.number] = member
        self._pipe.send(("start", member))

    def _replace(self, member: Member) -> None:
        del self._members[member.number]
        self._start(member.role, member.index)

    def _listen(self, seconds: float = 0.0) -> None:
        """Note which processes have ended.  seconds: how long to wait if none has ended yet."""
        while self._pipe.poll(seconds):
            number, exit_code = self._pipe.recv()
            self._members[number].exit_code = exit_code
            seconds = 0.0

    def kill(self, member: Member) -> None:
        """Kill a process with SIGKILL, and start it again, unless it has just ended by itself."""
        self._pipe.send(("kill", member))
        while member.exit_code is None:
            self._listen(1.0)
        if member.exit_code == -signal.SIGKILL:  # else it had ended by itself before
            self.kills.append((time.time(), member.name))
            self._replace(member)

    def look_after(self) -> None:
        """Note which processes ended with an error, and start them again."""
        self._listen()
        for member in [one for one in self._members.values() if one.exit_code]:
            self.crashes.append(f"{member.name} ended with {member.exit_code}{self._last_words(member)}")
            self._replace(member)

    def _last_words(self, member: Member) -> str:
        """Return the last line of a process's log, where the exception is if there was one."""
        try:
            said = _log(self._plan, member).read_text(encoding="utf-8", errors="replace")
        except OSError:
            return ""
        plain = (line.strip(" |+-") for line in reversed(said.split("\n")))  # without the frame of an exception group
        last = next((line for line in plain if line), "")
        return f": {last[:LONGEST_WORDS]}" if last else ""

    def has_placed_all(self) -> bool:
        """Return whether every application process has placed all its orders."""
        return all(one.exit_code == 0 for one in self._members.values() if one.role == "application")

    def cannot_place(self) -> bool:
        """Return whether applications crash again and again, so that nobody should wait for them."""
        return sum(crash.startswith("application") for crash in self.crashes) >= HOPELESS

    def running(self) -> list[Member]:
        self._listen()
        return [one for one in self._members.values() if one.exit_code is None]

    def stop(self, patience: float) -> None:
        """Ask all processes to finish, and kill the processes that still run after `patience` seconds."""
        for member in self.running():
            self._pipe.send(("terminate", member))
        deadline = time.monotonic() + patience
        while self.running() and (left := deadline - time.monotonic()) > 0:
            self._listen(left)
        self.close()

    def close(self) -> None:
        """Kill all processes at once, and return when they are dead."""
        self._pipe.close()
        self._nursery.join()


def _log(plan: Plan, member: Member) -> Path:
    return plan.folder / f"{member.name}.log"


def _serve(provers: Connection, pipe: Connection, plan: Plan) -> None:
    """Start and end processes as the prover says, and tell it when one has ended, until the prover is gone.

    pipe: leads to the prover.  provers: the prover's end of that pipe, which is closed here.
    """
    # With its copy of the prover's end open, this process would not notice that the prover is gone
    provers.close()
    os.setpgid(0, 0)  # a signal to the prover's whole process group must leave somebody who ends the members
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    processes: dict[int, BaseProcess] = {}
    try:
        while True:
            if pipe in wait([pipe, *(one.sentinel for one in processes.values())]):
                _obey(pipe.recv(), processes, plan)
            for number, process in list(processes.items()):
                if process.exitcode is not None:
                    pipe.send((number, process.exitcode))
                    del processes[number]
    except (EOFError, ConnectionError):
        pass  # the prover has closed its end, or is dead
    finally:
        for process in processes.values():
            process.kill()
        for process in processes.values():
            process.join()


def _obey(order: tuple[str, Member], processes: dict[int, BaseProcess], plan: Plan) -> None:
    """Start or end a process.  order: `start`, `kill` or `terminate`, and the process.  processes: by number."""
    what, member = order
    if what == "start":
        import_all(plan.broker, plan.database)
        ledger, log = Ledger(plan.ledger, member.ledger), _log(plan, member)
        arguments = (member.role, member.index, plan, ledger, log)
        processes[member.number] = get_context("fork").Process(target=run_role, args=arguments, daemon=True)
        processes[member.number].start()
    elif process := processes.get(member.number):  # else it has ended by itself just now
        getattr(process, what)()
