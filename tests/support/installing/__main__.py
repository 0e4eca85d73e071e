"""Installs the servers of `make test` before the tests start, so that a failed download is reported once."""

import sys

from tests.support.installing import InstallationError, kafka_jars, program
from tests.support.installing.programs import DEFAULT_PROGRAMS

try:
    for package, name in DEFAULT_PROGRAMS.items():
        program(name, package)
    kafka_jars()
except InstallationError as error:
    sys.exit(f"error: {error}")
except KeyboardInterrupt:
    sys.exit(130)
