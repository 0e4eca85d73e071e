"""Apicurio Registry with its data in memory, on 127.0.0.1. It serves Confluent's API.

All tests share it, so each uses its own subjects, and causes outages with a proxy.
"""

from __future__ import annotations

import json
import subprocess
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Self

from tests.support.installing import installed, program, run_maven, system_program
from tests.support.servers.cluster import PORTS_FILE, Cluster, free_ports
from tests.support.servers.process import ServerProcess

__all__ = ["API_PATH", "PORTS", "Apicurio"]

VERSION = "2.3.1.Final"
API_PATH = "/apis/ccompat/v6"
PORTS = range(11_000, 12_000)
JAVA_OPTIONS = ["-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]


class Apicurio(Cluster):
    """One registry server."""

    name = "apicurio"

    def __init__(self, folder: Path, port: int) -> None:
        self.port = port
        command = [
            program("java", "java"),
            *JAVA_OPTIONS,
            "-Dquarkus.http.host=127.0.0.1",
            f"-Dquarkus.http.port={port}",
            "-jar",
            str(_installed_jar()),
        ]
        super().__init__(folder, [ServerProcess("apicurio", folder, command)])

    @classmethod
    def prepare(cls, folder: Path) -> None:
        folder.mkdir(parents=True)
        (folder / PORTS_FILE).write_text(json.dumps(free_ports(1, PORTS)))

    @classmethod
    def of(cls, folder: Path) -> Self:
        (port,) = json.loads((folder / PORTS_FILE).read_text())
        return cls(folder, port)

    @property
    def url(self) -> str:
        """The value for the setting `registry.url`."""
        return f"http://127.0.0.1:{self.port}{API_PATH}"

    def _is_ready(self) -> bool:
        connection = HTTPConnection("127.0.0.1", self.port, timeout=10)
        try:
            connection.request("GET", f"{API_PATH}/subjects")
            return connection.getresponse().status == 200
        except OSError, HTTPException:
            return False
        finally:
            connection.close()

    def _is_replicated(self) -> bool:
        return True


def _installed_jar() -> Path:
    """Return the path of the server's program, which is downloaded if it is missing."""
    return installed(f"apicurio-{VERSION}", _download) / f"apicurio-registry-app-{VERSION}-runner.jar"


def _download(folder: Path) -> None:
    artifact = f"io.apicurio:apicurio-registry-app:{VERSION}:tar.gz:all"
    run_maven("Apicurio Registry", "copy", f"-Dartifact={artifact}", f"-DoutputDirectory={folder}")

    (archive,) = folder.glob("*.tar.gz")
    subprocess.run([system_program("tar", "tar"), "-xzf", archive], cwd=folder, check=True, timeout=300)
    archive.unlink()
