"""The command behind `make soak`: runs some or all of its parts, and prints the result of each."""

import argparse
import os
import subprocess
import sys
import time

from tests.system.soak.parts import LONG_FORMS, PARTS

PYTEST = [sys.executable, "-m", "pytest", "-v", "-m", "slow or hypothesis", "--timeout", "7200"]
WITH_SERVERS = [sys.executable, "-m", "tests.support.servers", "run"]
EFFORT = "20"
"""How many times more examples the property-based tests try than in `make test`."""


def parse_parts():
    parser = argparse.ArgumentParser(prog="python -m tests.system.soak", description="Run the slow tests.")
    parser.add_argument("--parts", nargs="*", choices=PARTS, help="default: all")
    return parser.parse_args().parts or PARTS


def command_of(part):
    tests = [*PYTEST, "--soak-part", part]
    if part not in LONG_FORMS:
        return [*WITH_SERVERS, *tests, "-n", "auto", "--dist", "loadgroup"]

    tests.append("tests/system/soak")
    broker = LONG_FORMS[part]
    return tests if broker == "embedded" else [*WITH_SERVERS, "--only", broker, *tests]


def main():
    lines = []
    failed = []
    for part in parse_parts():
        started = time.monotonic()
        exit_code = subprocess.run(command_of(part), env={**os.environ, "TESTS_EFFORT": EFFORT}).returncode
        minutes = (time.monotonic() - started) / 60

        lines.append(f"{part:<16} {'FAILED' if exit_code else 'passed'} in {minutes:.0f} min\n")
        if exit_code:
            failed.append(part)

    sys.stdout.writelines(lines)
    if failed:
        sys.exit(f'repeat the failed parts with: make soak PARTS="{" ".join(failed)}"')


main()
