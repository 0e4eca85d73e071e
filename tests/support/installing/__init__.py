"""Installs pinned servers and tools into a per-user cache. Nothing here needs root or changes the system."""

from tests.support.installing.cache import CACHE, InstallationError, installed, run_installer
from tests.support.installing.libraries import kafka_jars, maven_jars, node_modules, run_maven
from tests.support.installing.programs import program, system_program

__all__ = [
    "CACHE",
    "InstallationError",
    "installed",
    "kafka_jars",
    "maven_jars",
    "node_modules",
    "program",
    "run_installer",
    "run_maven",
    "system_program",
]
