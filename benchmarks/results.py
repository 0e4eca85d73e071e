"""The result of each part, stored as a JSON file, and the conditions for publishing the results."""

from __future__ import annotations

import json
import os
import platform
import shutil
import subprocess
from collections.abc import Collection
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime
from importlib import metadata
from pathlib import Path
from typing import Self

import psutil
from tests import ROOT

from benchmarks.figures import MIN_ROUNDS, Figures
from benchmarks.job.workload import REPEATED_TURNS, WITHOUT_ROUNDS

LIBRARIES = ("SQLAlchemy", "asyncpg", "psycopg")
IDLE_SAMPLE_SECONDS = 5.0
IDLE_SAMPLES = 12
MAX_BUSY_PERCENT = 10.0
"""The CPU use, in percent of one core, up to which the machine counts as idle."""


class NotPublishable(Exception):
    """The figures do not come from committed source on an idle machine, with enough rounds."""


@dataclass(frozen=True)
class Run:
    """When and where the parts were measured.

    Attributes:
        started: The time in UTC.
        machine: A description of the machine.
        busy_percent: The CPU use of the whole machine just before the run, in percent of one core.
        commit: The commit that was checked out.
        is_modified: Whether `src` differed from that commit.
    """

    started: str
    machine: str
    busy_percent: float
    commit: str = ""
    is_modified: bool = False

    @classmethod
    def start(cls, *, wait_until_idle: bool = False) -> Self:
        """Sample the machine's CPU use, and return a run that starts then. The wait is limited to a minute."""
        for _ in range(IDLE_SAMPLES if wait_until_idle else 1):
            busy_percent = sum(psutil.cpu_percent(IDLE_SAMPLE_SECONDS, percpu=True))
            if busy_percent <= MAX_BUSY_PERCENT:
                break

        gibibytes = psutil.virtual_memory().total / 2**30
        machine = f"{platform.system()} on {platform.machine()} with {os.cpu_count()} cores and {gibibytes:.0f} GiB"
        commit = _git(ROOT, "rev-parse", "--short=8", "HEAD")
        return cls(f"{datetime.now(UTC):%Y-%m-%d %H:%M:%S}", machine, busy_percent, commit).compared_with(ROOT)

    def compared_with(self, repository: Path) -> Self:
        """Return the run, marked as modified if `src` now differs from its commit."""
        changed = _git(repository, "diff", "--name-only", self.commit, "--", "src")
        added = _git(repository, "ls-files", "--others", "--exclude-standard", "src")
        return replace(self, is_modified=True) if changed or added else self

    @property
    def date(self) -> str:
        return self.started.partition(" ")[0]

    def check_publishable(self) -> None:
        """Raise `NotPublishable` unless the source was committed, and the machine was idle at the start."""
        if self.is_modified or not self.commit:
            raise NotPublishable("src differed from the run's commit; commit the changes, and run `make bench` again")
        if self.busy_percent > MAX_BUSY_PERCENT:
            raise NotPublishable(
                f"the machine was not idle at the start: other processes used {self.busy_percent:.0f} % of a core, "
                f"and the limit is {MAX_BUSY_PERCENT:.0f} %; stop them, and run `make bench` again"
            )


@dataclass(frozen=True)
class Result:
    """What one part has measured.

    Attributes:
        run: The run that the part belongs to.
        values: One value per round, by label.
        samples: The single measurements of each round, by label.
        absent: Why a contestant has no figures, by its name.
        versions: The versions of servers and libraries, by name.
        failure: Why the whole part has no figures.
        violations: The requirements that reliamq did not meet, although it has figures.
    """

    run: Run
    values: dict[str, list[float]] = field(default_factory=dict)
    samples: dict[str, list[list[float]]] = field(default_factory=dict)
    absent: dict[str, str] = field(default_factory=dict)
    versions: dict[str, str] = field(default_factory=dict)
    failure: str = ""
    violations: list[str] = field(default_factory=list)

    @classmethod
    def of(cls, run: Run, figures: Figures, *, failure: str = "") -> Self:
        """Return the result of a part."""
        return cls(run, dict(figures), figures.samples, figures.absent, figures.versions, failure, figures.violations)

    @classmethod
    def read(cls, file: Path) -> Self:
        fields = json.loads(file.read_text("utf-8"))
        return cls(Run(**fields.pop("run")), **fields)

    @property
    def figures(self) -> Figures:
        """The values, without those of contestants that failed in any round."""
        values = {label: values for label, values in self.values.items() if self._is_kept(label)}
        samples = {label: samples for label, samples in self.samples.items() if self._is_kept(label)}
        return Figures(values, self.absent, samples=samples)

    def _is_kept(self, label: str) -> bool:
        return label.partition(": ")[2] not in self.absent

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
        return cls({file.stem: Result.read(file) for file in sorted(folder.glob("*.json"))})

    def __missing__(self, part: str) -> Result:
        return Result(self.run)

    @property
    def run(self) -> Run:
        return next(iter(self.values())).run

    def only(self, parts: Collection[str]) -> Self:
        return type(self)({part: result for part, result in self.items() if part in parts})

    def origin(self) -> str:
        """Return the commits, the dates and the machines, as part of a sentence."""
        runs = [result.run for result in self.values()]
        commits = sorted({f"at commit {run.commit} on {run.date}" for run in runs})
        return f"{' and '.join(commits)}, on {' and '.join(sorted({run.machine for run in runs}))}"

    def check_rounds(self) -> None:
        """Raise `NotPublishable` unless every part has figures, and every figure has enough rounds."""
        for part, result in self.items():
            if not (figures := result.figures):
                raise NotPublishable(f"the part `{part}` has no figures; fix the cause, and run it again")
            for label, rounds in (*figures.items(), *figures.samples.items()):
                if len(rounds) < MIN_ROUNDS and not label.startswith(WITHOUT_ROUNDS):
                    raise NotPublishable(
                        f"'{label}' in the part `{part}` has {len(rounds)} of the required {MIN_ROUNDS} rounds"
                    )

    def failures(self) -> list[str]:
        """Return a sentence for each part and each contestant that has no figures, and for each violation."""
        sentences = []
        for part, result in self.items():
            if result.failure:
                sentences.append(f"The part `{part}` has no figures: {result.failure}.")
            for contestant, cause in result.absent.items():
                sentences.append(f"In the part `{part}`, `{contestant}` has no figures: {cause}.")
            sentences += [f"The part `{part}` failed a check: {violation}." for violation in result.violations]
        return sentences

    def repetitions(self) -> list[str]:
        """Return a sentence for each contestant that repeated a turn."""
        return [
            f"In the part `{part}`, `{label.partition(': ')[2]}` failed one turn, and repeated it."
            for part, result in self.items()
            for label in result.figures
            if label.startswith(REPEATED_TURNS)
        ]

    def versions(self) -> set[str]:
        return {f"{name} {version}" for result in self.values() for name, version in result.versions.items()}


def installed_versions(*peers: str) -> dict[str, str]:
    versions = {"Python": platform.python_version()}
    for name in (*LIBRARIES, *peers):
        for distribution in metadata.distributions(name=name):
            versions[name] = distribution.version
    return versions


def _git(repository: Path, *arguments: str) -> str:
    return subprocess.check_output([shutil.which("git") or "git", *arguments], cwd=repository, text=True).strip()
