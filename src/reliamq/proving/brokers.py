"""Kills brokers while a proof runs, one at a time, by a command of the user, and always starts them again.

`COMMAND list` prints the names of the brokers, one a line.  `COMMAND kill NAME` kills a broker as a power cut
would.  `COMMAND start NAME` starts the broker, and returns when it answers and has caught up with the others, because
a cluster does not promise to survive two missing brokers.  A failed command ends with an exit code that is not 0.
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

LONGEST_SECONDS = 300.0
LONGEST_WORDS = 300


class BrokerKiller:
    """Kills brokers one at a time, and starts each again.

    command: the user's command that does this; None: no broker is killed.  seed: for the choice of the brokers.
    every: seconds between the start of one broker and the next kill.  kills: Unix time and name of each killed broker.
    Raises ConfigurationError if `COMMAND list` cannot be run, fails, or names no broker.
    """

    def __init__(self, command: str | None, *, every: float, seed: int) -> None:
        self._words = [] if command is None else _words(command)
        said = "" if command is None else self._run("list")
        self._names = [line.strip() for line in said.splitlines() if line.strip()]
        if command is not None and not self._names:
            raise self._failed(("list",), "named no broker")
        self._every = every
        self._random = random.Random(seed)  # noqa: S311  # repeatable, not secret
        self._enough = threading.Event()
        self._killing: Future[None] | None = None
        self.kills: list[tuple[float, str]] = []

    @property
    def kills_brokers(self) -> bool:
        return bool(self._names)

    @property
    def is_at_work(self) -> bool:
        """True while more brokers may be killed, or while a killed broker does not run again yet."""
        return self._killing is not None and not self._killing.done()

    def start(self) -> None:
        if self.kills_brokers:
            # In a thread of its own, because it takes long to start a broker
            self._killing = ThreadPoolExecutor(1).submit(self._kill_until_enough)

    def end(self) -> None:
        """Kill no more brokers, but still start again a broker that is dead now."""
        self._enough.set()

    def wait(self) -> None:
        """Kill no more brokers, and return when all run again, or when a command has failed; see `check`."""
        self.end()
        if self._killing is not None:
            wait([self._killing])

    def check(self) -> None:
        """Raise ConfigurationError if the command that kills and starts brokers has failed."""
        if self._killing is not None and self._killing.done():
            self._killing.result()

    def _kill_until_enough(self) -> None:
        while not self._enough.wait(self._every):
            name, at = self._random.choice(self._names), time.time()
            try:
                self._run("kill", name)
                self.kills.append((at, name))
            finally:  # also where killing failed, because nobody knows how far it came
                self._run("start", name)

    def _run(self, *arguments: str) -> str:
        try:
            done = subprocess.run(  # noqa: S603  # what the user gave us to run
                [*self._words, *arguments],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                errors="replace",
                timeout=LONGEST_SECONDS,
                start_new_session=True,  # a Ctrl-C in the terminal must not stop a broker's start
            )
        except OSError as error:
            raise self._failed(arguments, f"cannot be run: {error.strerror or error}") from error
        except subprocess.TimeoutExpired as error:
            raise self._failed(arguments, f"had not ended after {LONGEST_SECONDS:.0f} s") from error
        if done.returncode:
            said = (done.stderr or done.stdout).strip().splitlines()[-1:]
            words = f": {said[0][:LONGEST_WORDS]}" if said else ""
            raise self._failed(arguments, f"ended with {done.returncode}{words}")
        return done.stdout

    def _failed(self, arguments: tuple[str, ...], what: str) -> ConfigurationError:
        return ConfigurationError(f"--kill-broker: '{shlex.join([*self._words, *arguments])}' {what}")


def _words(command: str) -> list[str]:
    try:
        words = shlex.split(command)
    except ValueError as error:
        raise ConfigurationError(f"--kill-broker {command}: cannot be read: {error}") from error
    if not words:
        raise ConfigurationError("--kill-broker: the command is empty")
    return words
