"""The command behind `make test-full` and `make soak`: runs parts one after another, and prints the result of each."""

import argparse
import os
import subprocess
import sys
import time

from tests.support.selection import PARTS
from tests.system.soak import parts as soak

PARALLEL = ["-n", "auto", "--dist", "loadgroup"]
SOAK_EFFORT = "20"
"""How many times more examples the property-based tests try in `make soak`."""


def parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.support.parts")
    targets = parser.add_subparsers(dest="target", required=True)
    for target, parts in {"test-full": PARTS, "soak": soak.PARTS}.items():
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


def main():
    arguments = parse_arguments()
    summary = []
    failed = []
    for part in arguments.parts:
        sys.stderr.write(f"\n{arguments.target}: {part}\n")
        started = time.monotonic()
        exit_code = run_part(arguments.target, part)
        minutes = (time.monotonic() - started) / 60

        summary.append(f"{part:<16} {'FAILED' if exit_code else 'passed'} in {minutes:.1f} min\n")
        if exit_code:
            failed.append(part)

    sys.stdout.writelines(summary)
    if failed:
        sys.exit(f'repeat the failed parts with: make {arguments.target} PARTS="{" ".join(failed)}"')


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
