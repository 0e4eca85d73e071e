"""Kills and restarts brokers during a run, one at a time, through a command that the user provides.

- `COMMAND list` prints the names of the brokers, one per line.
- `COMMAND kill NAME` kills a broker abruptly, as a power failure would.
- `COMMAND start NAME` starts the broker. It must return only when the broker responds and is back in sync, because a
  cluster is not guaranteed to survive the loss of two brokers.

The command reports failure with a non-zero exit code.
"""

from __future__ import annotations

import random
import shlex
import subprocess
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait

from reliamq.spi import ConfigurationError

__all__ = ["BrokerKiller"]

COMMAND_TIMEOUT = 300.0
MAX_QUOTED_CHARACTERS = 300


class BrokerKiller:
    """Kills brokers one at a time, and restarts each before it kills the next.

    Args:
        command: The user's command, or None to kill no brokers.
        every: The seconds between the restart of a broker and the next kill.
        seed: The seed for choosing brokers.

    Attributes:
        kills: The Unix time and name of each killed broker.

    Raises:
        ConfigurationError: `COMMAND list` cannot be run, fails, or lists no brokers.
    """

    def __init__(self, command: str | None, *, every: float, seed: int) -> None:
        self._argv = [] if command is None else _split_command(command)
        output = "" if command is None else self._run("list")
        self._names = [line.strip() for line in output.splitlines() if line.strip()]
        if command is not None and not self._names:
            raise self._error(("list",), "listed no brokers")

        self._every = every
        self._random = random.Random(seed)  # noqa: S311  # repeatable, not secret
        self._stopped = threading.Event()
        self._killing: Future[None] | None = None
        self.kills: list[tuple[float, str]] = []

    @property
    def kills_brokers(self) -> bool:
        return bool(self._names)

    @property
    def is_active(self) -> bool:
        """True while more brokers may be killed, or a killed broker has not restarted yet."""
        return self._killing is not None and not self._killing.done()

    def start(self) -> None:
        """Start killing brokers, if a command was given."""
        if self.kills_brokers:
            # In a separate thread, because restarting a broker is slow
            self._killing = ThreadPoolExecutor(1).submit(self._kill_until_stopped)

    def end(self) -> None:
        """Stop killing brokers. A broker that is down now is still restarted."""
        self._stopped.set()

    def wait(self) -> None:
        """Stop killing brokers, and wait until all are up or a command has failed, which `check` reports."""
        self.end()
        if self._killing is not None:
            wait([self._killing])

    def check(self) -> None:
        """Raise `ConfigurationError` if the command that kills and starts brokers has failed."""
        if self._killing is not None and self._killing.done():
            self._killing.result()

    def _kill_until_stopped(self) -> None:
        while not self._stopped.wait(self._every):
            name = self._random.choice(self._names)
            at = time.time()
            try:
                self._run("kill", name)
                self.kills.append((at, name))
            finally:  # even a failed kill may have stopped the broker
                self._run("start", name)

    def _run(self, *arguments: str) -> str:
        try:
            done = subprocess.run(  # noqa: S603  # the user's own command
                [*self._argv, *arguments],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                errors="replace",
                timeout=COMMAND_TIMEOUT,
                start_new_session=True,  # a Ctrl-C in the terminal must not stop a broker's start
            )
        except OSError as error:
            raise self._error(arguments, f"cannot be run: {error.strerror or error}") from error
        except subprocess.TimeoutExpired as error:
            raise self._error(arguments, f"timed out after {COMMAND_TIMEOUT:.0f} s") from error

        if done.returncode:
            lines = (done.stderr or done.stdout).strip().splitlines()
            detail = f": {lines[-1][:MAX_QUOTED_CHARACTERS]}" if lines else ""
            raise self._error(arguments, f"exited with code {done.returncode}{detail}")
        return done.stdout

    def _error(self, arguments: tuple[str, ...], problem: str) -> ConfigurationError:
        return ConfigurationError(f"--kill-broker: '{shlex.join([*self._argv, *arguments])}' {problem}")


def _split_command(command: str) -> list[str]:
    try:
        argv = shlex.split(command)
    except ValueError as error:
        raise ConfigurationError(f"--kill-broker {command}: cannot be parsed: {error}") from error

    if not argv:
        raise ConfigurationError("--kill-broker: the command is empty")
    return argv
