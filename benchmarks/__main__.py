"""Measures reliamq beside bare clients and peers, and writes docs/about/performance.md.

Each part runs in a process of its own and keeps its result in build/benchmarks.  The page is written from the newest
result of every part, so that one part can be repeated alone.  Nothing else should run on the machine, least of all
the tests, which delete the topics of the servers.
"""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks import million, page
from benchmarks.broker import NAMES
from benchmarks.results import Results

ROOT = Path(__file__).parents[1]
PARTS = (*NAMES, "relay", "tasks", "transactions", "pipeline", "latency", "switches", "core", "million")
PATIENCE_SECONDS, CLEANING_SECONDS = 900, 30


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)}; by default all")
    parser.add_argument("--without", action="append", default=[], choices=PARTS, metavar="PART", help="leave one out")
    parser.add_argument("--page", action="store_true", help="measure nothing, and only write the page")
    parser.add_argument("--quick", action="store_true", help="few messages; results and page go to build/ only")
    parser.add_argument(
        "--python", action="append", default=[], metavar="PATH", help="run core with it too; it must have reliamq"
    )
    given = parser.parse_args()
    if unknown := [part for part in given.parts if part not in PARTS]:
        parser.error(f"there is no part {', '.join(unknown)}; choose from {', '.join(PARTS)}")
    return given


def runs_of(parts: Sequence[str], pythons: Sequence[str]) -> Iterator[tuple[str, str, str]]:
    """Yield the name of each result, with its part and its interpreter."""
    for part in parts:
        yield part, part, sys.executable
        if part == "core":
            yield from ((f"core-{number}", part, python) for number, python in enumerate(pythons, 1))


def measured(part: str, python: str, file: Path, quick: bool) -> bool:
    """Run a part, which prints its figures or its error.  Return whether it has written its result."""
    command = [python, "-m", "benchmarks.results", part, str(file), *(["--quick"] if quick else [])]
    try:
        process = subprocess.Popen(command, cwd=ROOT)
    except OSError as error:
        print(f"{python} cannot be started: {error}")
        return False
    try:
        return process.wait(million.SECONDS * len(NAMES) if part == "million" else PATIENCE_SECONDS) == 0
    except subprocess.TimeoutExpired as error:
        print(f"{part} has not finished within {error.timeout} s")
        _end(process)
        return False


def _end(process: subprocess.Popen[bytes]) -> None:
    process.send_signal(signal.SIGINT)  # so that it stops its servers and removes its topics
    try:
        process.wait(CLEANING_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()


def main() -> None:
    given, began, failed = arguments(), time.monotonic(), []
    folder = ROOT / "build" / ("benchmarks-quick" if given.quick else "benchmarks")
    parts = [] if given.page else [part for part in given.parts or PARTS if part not in given.without]
    runs = list(runs_of(parts, given.python))
    for number, (name, part, python) in enumerate(runs, 1):
        print(f"\n[{number}/{len(runs)}] {name}, after {time.monotonic() - began:.0f} s", flush=True)
        if not measured(part, python, folder / f"{name}.json", given.quick):
            failed.append(name)
    if not (results := Results.read(folder)):
        sys.exit(f"{folder} has no result, so the page stays as it is")
    written = page.write(results, folder if given.quick else ROOT / "docs")
    print(f"\nWrote {written} after {time.monotonic() - began:.0f} s")
    if failed:
        sys.exit(f"These parts failed, and the page has their earlier results or none: {', '.join(failed)}")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("Interrupted. The parts that had finished are kept, and --page writes the page from them.")
