"""Measures reliamq beside hand-written code, bare clients and peers.

A complete run takes less than 20 minutes. It replaces the results in build/benchmarks, and writes
docs/about/performance.md and the figures in README.md. A run of selected parts writes only to build/benchmarks-partial.
Each cluster runs only during its parts. Nothing else should run on the machine.
"""

from __future__ import annotations

import argparse
import itertools
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path

from tests import ROOT
from tests.support.servers.__main__ import KINDS

from benchmarks import page, readme, summary
from benchmarks.figures import Figures
from benchmarks.parts import PARTS
from benchmarks.results import Result, Results

COMPLETE_FOLDER = ROOT / "build" / "benchmarks"
PARTIAL_FOLDER = ROOT / "build" / "benchmarks-partial"
RUN_SECONDS = 19 * 60
"""At this deadline the current part is interrupted, and the page is written from the finished parts."""
CLEANUP_SECONDS = 20


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"any of {', '.join(PARTS)}; by default all")
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--quick", action="store_true", help="check that the parts run; writes only to build/")
    modes.add_argument("--amend", action="store_true", help="replace these parts of the last complete run")
    modes.add_argument("--page", action="store_true", help="only write the page, from the last complete run")

    arguments = parser.parse_args()
    if unknown := [part for part in arguments.parts if part not in PARTS]:
        parser.error(f"there is no part {', '.join(unknown)}; choose from {', '.join(PARTS)}")
    if arguments.amend and not arguments.parts:
        parser.error("--amend needs the parts to repeat")
    if arguments.page and arguments.parts:
        parser.error("--page measures nothing, so it takes no parts")
    if (arguments.amend or arguments.page) and not Results.read(COMPLETE_FOLDER):
        parser.error(f"{COMPLETE_FOLDER} has no results; run `make bench` first")
    return arguments


def measure(parts: Sequence[str], folder: Path, quick: bool) -> None:
    """Run the parts, and save a result for each of them, even if it fails."""
    run = f"{datetime.now(UTC):%Y-%m-%d %H:%M:%S}"
    started = time.monotonic()
    for cluster, names in itertools.groupby(parts, key=lambda name: PARTS[name].cluster):
        with _stopping_afterwards(cluster):
            for name in names:
                elapsed = time.monotonic() - started
                print(f"\n[{parts.index(name) + 1}/{len(parts)}] {name}, after {elapsed:.0f} s", flush=True)

                file = folder / f"{name}.json"
                command = [sys.executable, "-m", "benchmarks.parts", name, str(file), run]
                timeout = min(PARTS[name].timeout, RUN_SECONDS - elapsed)
                if failure := _run_part([*command, "--quick"] if quick else command, timeout):
                    print(f"{name} FAILED: {failure}", flush=True)
                    Result.of(run, Figures(), failure=failure).save(file)

    print(f"\nThe run took {time.monotonic() - started:.0f} s")


@contextmanager
def _stopping_afterwards(cluster: str | None) -> Iterator[None]:
    """Stop a cluster that the block's parts start, because even an idle cluster takes CPU time from later parts."""
    with ExitStack() as stack:
        if cluster is not None and not KINDS[cluster].runs():
            stack.callback(KINDS[cluster].stop_shared)
        yield


def _run_part(command: Sequence[str], timeout: float) -> str | None:
    """Run a part's process, which prints its figures or its error. Return why it failed, or None."""
    if timeout <= 0:
        return "the run had reached its deadline"

    with subprocess.Popen(command, cwd=ROOT) as process:
        try:
            code = process.wait(timeout)
        except subprocess.TimeoutExpired:
            _interrupt(process)
            return f"it did not finish within {timeout:.0f} s"
    return f"its process exited with code {code}" if code else None


def _interrupt(process: subprocess.Popen[bytes]) -> None:
    process.send_signal(signal.SIGINT)  # so that it stops its servers and removes its topics
    try:
        process.wait(CLEANUP_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()


def main() -> None:
    # A background job inherits an ignored SIGINT, and would pass that on to the parts
    signal.signal(signal.SIGINT, signal.default_int_handler)
    arguments = parse_arguments()
    is_partial = arguments.quick or (bool(arguments.parts) and not arguments.amend)
    folder = PARTIAL_FOLDER if is_partial else COMPLETE_FOLDER

    if not arguments.page:
        if folder.exists() and not arguments.amend:
            shutil.rmtree(folder)
        measure(arguments.parts or list(PARTS), folder, arguments.quick)

    results = Results.read(folder)
    print(f"\n{summary.render(results)}\n")
    print(f"Wrote {page.write(results, folder if is_partial else ROOT / 'docs')}")
    if not is_partial:
        readme.update(results, ROOT / "README.md")

    if failures := results.failures():
        sys.exit("\n".join([*failures, 'To repeat a part of a complete run: make bench PARTS="--amend PART"']))


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("Interrupted. If this was a complete run, --page writes the page from its finished parts.")
