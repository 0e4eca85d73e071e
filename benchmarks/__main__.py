"""Measures the main job with reliamq and its peers, and what many topics and processes cost.

A complete run takes about three hours on two slow cores, and needs an idle machine and no uncommitted change in src.
Each part saves its result in build/benchmarks, and rewrites its own section of the manual. `comparison` also writes
the figures in README.md. To compare chosen contestants, use `python -m benchmarks.job`.
"""

from __future__ import annotations

import argparse
import itertools
import json
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from tests import ROOT

from benchmarks import page, summary
from benchmarks.figures import Figures
from benchmarks.markdown import join
from benchmarks.parts import GROUPS, PARTS, stopping_afterwards
from benchmarks.results import NotPublishable, Result, Results, Run

COMPLETE_FOLDER = ROOT / "build" / "benchmarks"
PARTIAL_FOLDER = ROOT / "build" / "benchmarks-partial"
CLEANUP_SECONDS = 20


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"any of {', '.join(GROUPS)}; by default all")
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--quick", action="store_true", help="check that the parts run; writes only to build/")
    modes.add_argument("--draft", action="store_true", help="also run on a busy machine; writes only to build/")
    modes.add_argument("--page", action="store_true", help="only write the sections, from the saved results")

    arguments = parser.parse_args()
    if unknown := [part for part in arguments.parts if part not in GROUPS]:
        parser.error(f"there is no part {', '.join(unknown)}; choose from {', '.join(GROUPS)}")
    if arguments.page and not Results.read(COMPLETE_FOLDER):
        parser.error(f"{COMPLETE_FOLDER} has no results; run `make bench` first")
    return arguments


def measure(run: Run, parts: Sequence[str], folder: Path, quick: bool) -> None:
    """Replace these parts' results in a folder. Each has a result, even if it fails or the run is interrupted."""
    for name in parts:
        Result.of(run, Figures(), failure="the run was interrupted").save(folder / f"{name}.json")

    started = time.monotonic()
    for cluster, names in itertools.groupby(parts, key=lambda name: PARTS[name].cluster):
        with stopping_afterwards(cluster):
            for name in names:
                elapsed = time.monotonic() - started
                print(f"\n[{parts.index(name) + 1}/{len(parts)}] {name}, after {elapsed:.0f} s", flush=True)

                file = folder / f"{name}.json"
                command = [sys.executable, "-m", "benchmarks.parts", name, str(file), json.dumps(asdict(run))]
                if failure := _run_part([*command, "--quick"] if quick else command, PARTS[name].timeout):
                    print(f"{name} FAILED: {failure}", flush=True)
                    Result.of(run, Figures(), failure=failure).save(file)

    print(f"\nThe run took {time.monotonic() - started:.0f} s")


def _run_part(command: Sequence[str], timeout: float) -> str | None:
    """Run a part's process, which prints its progress or its error. Return why it failed, or None."""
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
    parts = list(dict.fromkeys(part for name in arguments.parts or ["all"] for part in GROUPS[name]))
    is_draft = arguments.quick or arguments.draft
    folder = PARTIAL_FOLDER if is_draft else COMPLETE_FOLDER

    if not arguments.page:
        run = Run.start(wait_until_idle=not is_draft)
        if not is_draft:
            run.check_publishable()
        measure(run, parts, folder, arguments.quick)

    results = Results.read(folder)
    selected = results.only(parts)
    sections = [section for section in page.SECTIONS if selected.only(section.parts)]
    tables = [block for section in sections for block in section(results) if block.startswith(("#", "|"))]
    print(f"\n{join([summary.render(selected), *tables])}")

    if is_draft:
        page.copy_pages(folder)
    for section in sections:
        if is_draft:
            print(f"Wrote '{section.heading}' in {page.write(section, results, folder)}")
        elif missing := section.missing_parts(results):
            print(f"'{section.heading}' was not written; it still needs: make bench PARTS='{' '.join(missing)}'")
        else:
            print(f"Wrote '{section.heading}' in {page.publish(section, results, ROOT)}")

    if failures := selected.failures():
        sys.exit("\n".join(failures))


if __name__ == "__main__":
    try:
        main()
    except NotPublishable as error:
        sys.exit(f"The page was not written: {error}")
    except KeyboardInterrupt:
        sys.exit("Interrupted. --page writes the sections whose parts have finished.")
