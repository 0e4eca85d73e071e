"""The command behind `make test-full`, `make soak` and `make release-check`: runs parts one after another."""

import argparse
import os
import signal
import subprocess
import sys
import time
from functools import partial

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
    return parser.parse_args()


def run_part(target, part):
    pytest = [sys.executable, "-m", "pytest"]
    if target == "test-full":
        return subprocess.run([*pytest, "-q", "--part", part, *PARALLEL]).returncode

    command = [*pytest, "-v", "--timeout", "7200", "--soak-part", part]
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


def main():
    arguments = parse_arguments()
    if arguments.target == "release-check":
        failed = check_release(arguments.parts)
    else:
        failed = run_parts(arguments.target, arguments.parts, partial(run_part, arguments.target))

    if failed:
        sys.exit(f'repeat the failed parts with: make {arguments.target} PARTS="{" ".join(failed)}"')


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
