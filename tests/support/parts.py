"""Runs the parts of `make test-full`, `test-affected`, `soak` and `release-check`, and prints `make test-status`."""

import argparse
import os
import signal
import subprocess
import sys
import time
from functools import partial

from tests import ROOT
from tests.support.affected.changes import changed_since, default_base
from tests.support.affected.results import Results
from tests.support.selection import PARALLEL, PARTS
from tests.system.release.check import ReleaseCheck
from tests.system.release.prerequisites import missing_prerequisites
from tests.system.release.results import report
from tests.system.release.steps import STEPS
from tests.system.soak import parts as soak

SOAK_EFFORT = "20"
"""How many times more examples the property-based tests try in `make soak`."""


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.support.parts")
    targets = parser.add_subparsers(dest="target", required=True)
    for target, parts in {"test-full": PARTS, "soak": soak.PARTS, "release-check": tuple(STEPS)}.items():
        subparser = targets.add_parser(target)
        subparser.add_argument("--parts", nargs="+", choices=parts, default=parts, help="default: all")

    targets.choices["test-full"].add_argument("--resume", action="store_true", help="omit the tests that have passed")
    targets.add_parser("test-affected").add_argument("--base", help="default: the upstream branch, or else HEAD")
    targets.add_parser("test-status")
    return parser.parse_args()


def run_soak_part(part):
    command = [sys.executable, "-m", "pytest", "-v", "--timeout", "7200", "--soak-part", part]
    command += PARALLEL if part in soak.FOLDERS else ["tests/system/soak"]
    return subprocess.run(command, env=os.environ | {"TESTS_EFFORT": SOAK_EFFORT}).returncode


def run_parts(target, parts, run):
    """Run every part, print the result of each, and return the parts for which `run` has returned a failure."""
    summary = []
    failed = []
    for part in parts:
        sys.stderr.write(f"\n{target}: {part}\n")
        started = time.monotonic()
        failure = run(part)
        minutes = (time.monotonic() - started) / 60

        summary.append(f"{part:<18} {'FAILED' if failure else 'passed'} in {minutes:.1f} min\n")
        if failure:
            failed.append(part)

    sys.stdout.writelines(summary)
    return failed


def check_release(parts):
    check = ReleaseCheck()
    if missing := list(missing_prerequisites(parts)):
        sys.exit("\n- ".join(["The release check cannot start:", *missing]))

    for number in (signal.SIGINT, signal.SIGTERM):  # also end the running step, which has its own process group
        signal.signal(number, signal.default_int_handler)

    failed = run_parts("release-check", parts, lambda part: check.run(part, STEPS[part]))
    sys.stdout.write(f"\n{report(check.results())}\n")
    return failed


def print_status(results):
    sys.stdout.writelines(f"{part:<18} {state}\n" for part, state in results.describe().items())


def run_full_parts(results, parts, *, resume):
    failed = run_parts("test-full", parts, partial(results.run, resume=resume))
    sys.stdout.write("\nAll parts:\n")
    print_status(results)
    return failed


def run_affected_parts(base):
    results = Results()
    try:
        changed = changed_since(base, ROOT)
    except ValueError as error:
        sys.exit(str(error))

    parts = results.affected_by(changed)
    sys.stderr.write(
        f"The changes since {base} affect {', '.join(parts) or 'no part'}. BASE= selects another commit.\n"
    )
    if run_full_parts(results, parts, resume=True):
        sys.exit("some parts have failed; the same command resumes them")


def main():
    arguments = parse_arguments()
    failed = []
    match arguments.target:
        case "test-status":
            print_status(Results())
        case "test-affected":
            run_affected_parts(arguments.base or default_base(ROOT))
        case "test-full":
            failed = run_full_parts(Results(), arguments.parts, resume=arguments.resume)
        case "soak":
            failed = run_parts("soak", arguments.parts, run_soak_part)
        case "release-check":
            failed = check_release(arguments.parts)

    if failed:
        sys.exit(f'repeat the failed parts with: make {arguments.target} PARTS="{" ".join(failed)}"')


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
