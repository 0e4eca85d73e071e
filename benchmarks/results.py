"""The result of each part, stored as a JSON file."""

from __future__ import annotations

import json
import os
import platform
from dataclasses import asdict, dataclass, field
from importlib import metadata
from pathlib import Path
from typing import Self

from benchmarks.figures import Figures

LIBRARIES = ("reliamq", "pydantic", "SQLAlchemy", "aiokafka", "aio-pika", "redis", "nats-py", "asyncpg", "psycopg")
OTHERS = ("uvloop", "pgqueuer", "procrastinate", "faststream-outbox", "FastStream", "Celery", "dramatiq")


@dataclass(frozen=True)
class Result:
    """What one part has measured, and where.

    Attributes:
        run: When the run of the benchmarks started, in UTC. All parts of a run have the same value.
        machine: A description of the machine.
        cores: The number of its cores.
        python: The version of Python.
        values: One value per round, by label.
        absent: Why a contestant has no figures, by its name.
        versions: The versions of servers and libraries, by name.
        failure: Why the whole part has no figures.
    """

    run: str = ""
    machine: str = ""
    cores: int = 0
    python: str = ""
    values: dict[str, list[float]] = field(default_factory=dict)
    absent: dict[str, str] = field(default_factory=dict)
    versions: dict[str, str] = field(default_factory=dict)
    failure: str = ""

    @classmethod
    def of(cls, run: str, figures: Figures, *, failure: str = "") -> Self:
        """Return the result of a part that has run on this machine."""
        return cls(
            run=run,
            machine=_machine(),
            cores=os.cpu_count() or 1,
            python=platform.python_version(),
            values=dict(figures),
            absent=figures.absent,
            versions=figures.versions | _installed_versions(),
            failure=failure,
        )

    @property
    def figures(self) -> Figures:
        """The values, without those of contestants that failed in any round."""
        kept = {label: values for label, values in self.values.items() if label.partition(": ")[2] not in self.absent}
        return Figures(kept, self.absent)

    def save(self, file: Path) -> None:
        """Write the file atomically."""
        file.parent.mkdir(parents=True, exist_ok=True)
        unfinished = file.with_suffix(".unfinished")
        unfinished.write_text(json.dumps(asdict(self), indent=1), "utf-8")
        unfinished.replace(file)


class Results(dict[str, Result]):
    """The results by the name of their part. A part that was not measured has an empty result."""

    @classmethod
    def read(cls, folder: Path) -> Self:
        files = sorted(folder.glob("*.json"))
        return cls({file.stem: Result(**json.loads(file.read_text("utf-8"))) for file in files})

    def __missing__(self, part: str) -> Result:
        return Result()

    @property
    def earliest(self) -> Result:
        """A result of the earliest run."""
        return min(self.values(), key=lambda result: result.run)

    def failures(self) -> list[str]:
        """Return a sentence for each part and each contestant that has no figures."""
        sentences = []
        for part, result in self.items():
            if result.failure:
                sentences.append(f"The part `{part}` has no figures: {result.failure}.")
            for contestant, cause in result.absent.items():
                sentences.append(f"In the part `{part}`, {contestant} has no figures: {cause}.")
        return sentences


def _machine() -> str:
    gibibytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return f"{platform.system()} on {platform.machine()} with {os.cpu_count()} cores and {gibibytes:.0f} GiB"


def _installed_versions() -> dict[str, str]:
    versions = {}
    for name in (*LIBRARIES, *OTHERS):
        for distribution in metadata.distributions(name=name):
            versions["redis-py" if name == "redis" else name] = distribution.version
    return versions
