"""The newest result of each part, kept as a JSON file.

``python -m benchmarks.results PART FILE [--quick]`` measures one part in this process and writes its file.
"""

from __future__ import annotations

import json
import logging
import os
import platform
import sys
import sysconfig
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from importlib import import_module, metadata
from pathlib import Path
from typing import Self

from benchmarks.figures import Figures

LIBRARIES = ("reliamq", "pydantic", "SQLAlchemy", "aiokafka", "aio-pika", "redis", "nats-py", "asyncpg", "uvloop")
PEERS = ("FastStream", "faststream-outbox", "omni-box", "Celery", "dramatiq")


@dataclass(frozen=True)
class Result:
    """What one run of a part has found, and where.

    method: the second paragraph of the part's docstring.  absent: why a peer did not run, by its name.
    """

    day: str = ""
    machine: str = ""
    python: str = ""
    method: str = ""
    values: dict[str, list[float]] = field(default_factory=dict)
    absent: dict[str, str] = field(default_factory=dict)
    versions: dict[str, str] = field(default_factory=dict)

    @classmethod
    def of(cls, part: str, quick: bool) -> Self:
        """Measure a part."""
        module = import_module(f"benchmarks.{part}")
        found = module.measure(quick=quick)
        figures = found if isinstance(found, Figures) else Figures(found)
        day, method = datetime.now(UTC).date().isoformat(), " ".join(module.__doc__.split("\n\n")[1].split())
        return cls(day, _machine(), _python(), method, dict(figures), figures.absent, figures.versions | _installed())

    @property
    def figures(self) -> Figures:
        """The values of the peers that never failed, and of everybody else."""
        kept = {label: values for label, values in self.values.items() if label.partition(": ")[2] not in self.absent}
        return Figures(kept, self.absent)

    def save(self, file: Path) -> None:
        """Replace the file in one step, so that an interrupted run leaves the earlier result."""
        file.parent.mkdir(parents=True, exist_ok=True)
        (unfinished := file.with_suffix(".unfinished")).write_text(json.dumps(asdict(self), indent=1), "utf-8")
        unfinished.replace(file)


class Results(dict[str, Result]):
    """The results by the name of their part.  A part that was not measured has an empty one."""

    @classmethod
    def read(cls, folder: Path) -> Self:
        files = sorted(folder.glob("*.json"))
        return cls({file.stem: Result(**json.loads(file.read_text("utf-8"))) for file in files})

    def __missing__(self, part: str) -> Result:
        return Result()


def _machine() -> str:
    gibibytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return f"{platform.system()} on {platform.machine()} with {os.cpu_count()} cores and {gibibytes:.0f} GiB"


def _python() -> str:
    return platform.python_version() + (", free-threaded" if sysconfig.get_config_var("Py_GIL_DISABLED") else "")


def _installed() -> dict[str, str]:
    found = {name: next(iter(metadata.distributions(name=name)), None) for name in (*LIBRARIES, *PEERS)}
    return {"redis-py" if name == "redis" else name: one.version for name, one in found.items() if one}


if __name__ == "__main__":
    logging.disable()
    result = Result.of(sys.argv[1], quick="--quick" in sys.argv)
    result.save(Path(sys.argv[2]))
    result.figures.show()
