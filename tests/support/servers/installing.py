"""Gets the servers' programs onto the machine: what is there already is used, the rest is fetched once.

Programs of the system come by apt (needs root, once); Kafka and Apicurio by Maven into ``build/servers``; what only a
newer Debian has comes from there, into the user's cache, and so does SeaweedFS from conda-forge.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from filelock import FileLock

from tests import ROOT
from tests.support.selection import require_servers_allowed

__all__ = ["HOME", "conda_program", "debian_13", "in_debian", "kafka_jars", "node_modules", "program", "run_maven"]

HOME = ROOT / "build" / "servers"
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "reliamq"
POLICY = Path("/usr/sbin/policy-rc.d")
POM = Path(__file__).parent / "kafka-pom.xml"


def program(name: str, package: str) -> str:
    """The path of a program, installed from ``package`` if it is missing.  Raises RuntimeError saying what to do."""
    require_servers_allowed()
    found = shutil.which(name)
    if found is None:
        _apt_install(package)
        found = shutil.which(name)
    if found is None:
        raise RuntimeError(f"'{name}' is still missing after installing the package '{package}'")
    return found


def kafka_jars() -> Path:
    """The folder with Kafka's jars, downloaded if it is missing."""
    jars = HOME / "kafka-jars"
    HOME.mkdir(parents=True, exist_ok=True)
    with FileLock(f"{jars}.lock"):  # several clusters start at once
        if not jars.exists():
            partial = jars.with_suffix(".partial")
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir(parents=True)
            run_maven("-f", str(POM), "dependency:copy-dependencies", f"-DoutputDirectory={partial}")
            partial.rename(jars)  # whole or not at all
    return jars


def run_maven(*arguments: str) -> None:
    """Run Maven, one process at a time, because concurrent downloads can corrupt its local repository."""
    maven = program("mvn", "maven")
    with FileLock(HOME / "maven.lock"):
        subprocess.run([maven, "-q", "-B", *arguments], check=True, timeout=600)


def conda_program(name: str, package: str, version: str) -> str:
    """Return the path of a self-contained program from conda-forge, which is fetched once for this user.

    Raises:
        RuntimeError: micromamba is missing, or it could not install the package.
    """
    require_servers_allowed()
    folder = CACHE / f"conda-{package}-{version}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with FileLock(f"{folder}.lock"):
        if not folder.exists():
            unfinished = folder.with_name(f"{folder.name}.partial")
            shutil.rmtree(unfinished, ignore_errors=True)
            _conda_install(f"{package}={version}", unfinished)
            unfinished.rename(folder)  # whole or not at all
    return str(folder / "bin" / name)


def _conda_install(requirement: str, folder: Path) -> None:
    micromamba = shutil.which("micromamba")
    if micromamba is None:
        raise RuntimeError(f"install micromamba and put it on the PATH; the tests fetch '{requirement}' with it")

    channel = ["--override-channels", "--channel", "conda-forge"]
    command = [micromamba, "create", "--yes", "--quiet", "--prefix", str(folder), *channel, requirement]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=600)
    if done.returncode:
        raise RuntimeError(f"'{requirement}' could not be fetched from conda-forge:\n{done.stdout[-2000:]}")


def debian_13(package: str) -> Path:
    """A folder with the files of that package of Debian 13, and of all that it needs; fetched once for this user.

    Raises RuntimeError saying what to do.
    """
    require_servers_allowed()
    folder = CACHE / f"debian-13-{package}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with FileLock(f"{folder}.lock"):  # several checkouts may want it at once
        if not folder.exists():
            if os.geteuid() != 0:
                raise RuntimeError(
                    f"run as root: '{package}' of Debian 13 is fetched, and started in a namespace of its own"
                )
            sys.stderr.write(f"fetching '{package}' of Debian 13, once for this machine; it takes some minutes\n")
            _unpack_debian(package, folder)
    return folder


def in_debian(folder: Path) -> list[str]:
    """How a command begins that runs with the programs of that folder, and with all other files as they are.

    Their place is taken for this command alone: when it ends, nothing is left to be cleaned up.
    """
    enter = 'mount --bind "$0" /usr && exec "$@"'
    # With slave propagation, the new namespace does not keep a disk mounted that the caller unmounts.
    return ["/usr/bin/unshare", "--mount", "--propagation=slave", "/bin/sh", "-c", enter, str(folder / "usr")]


def _unpack_debian(package: str, folder: Path) -> None:
    """Unpacked, not installed: that is faster, and nothing is run or mounted that a kill would leave behind."""
    debootstrap, partial = program("debootstrap", "debootstrap"), folder.with_suffix(".partial")
    shutil.rmtree(partial, ignore_errors=True)
    command = [
        debootstrap,
        "--download-only",
        "--variant=minbase",
        f"--include={package}",
        "trixie",
        str(partial / "fetched"),
    ]
    done = subprocess.run(
        command, check=False, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=1800
    )
    if done.returncode:
        raise RuntimeError(f"'{package}' of Debian 13 could not be fetched:\n{done.stdout[-2000:]}")
    for archive in (partial / "fetched/var/cache/apt/archives").glob("*.deb"):
        subprocess.run(["/usr/bin/dpkg-deb", "--extract", str(archive), str(partial)], check=True, timeout=300)
    shutil.rmtree(partial / "fetched")
    partial.rename(folder)  # whole or not at all


def _apt_install(package: str) -> None:
    apt = shutil.which("apt-get")
    if os.geteuid() != 0 or apt is None:
        raise RuntimeError(f"install the package '{package}' first, or run as root where apt-get is")
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    HOME.mkdir(parents=True, exist_ok=True)
    with FileLock(HOME / "apt.lock"), _no_service_starts():  # two clusters may be on their way up
        options: dict[str, Any] = {"env": environment, "stdout": subprocess.DEVNULL, "timeout": 900}
        # A run that was killed while it installed leaves half a package; what the first cannot mend, --fix-broken does
        subprocess.run(["/usr/bin/dpkg", "--configure", "-a"], check=False, **options)
        for arguments in (
            ["update", "-qq"],
            ["install", "-y", "-qq", "--fix-broken"],
            ["install", "-y", "-qq", package],
        ):
            subprocess.run([apt, *arguments], check=True, **options)


@contextmanager
def _no_service_starts() -> Iterator[None]:
    """What a package brings does not run at once, on its usual port: the tests start their own.

    Packages ask the policy; where the machine has one already, it stands.
    """
    if POLICY.exists():
        yield
        return
    POLICY.write_text("#!/bin/sh\nexit 101\n")  # nothing is allowed
    try:
        POLICY.chmod(0o755)
        yield
    finally:
        POLICY.unlink()


def node_modules(package: str, version: str) -> Path:
    """The folder with a package for Node, fetched once for this user."""
    folder = CACHE / f"{package.replace('/', '-')}-{version}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with FileLock(f"{folder}.lock"):
        if not folder.exists():
            unfinished = folder.with_name(f"{folder.name}.partial")
            install = ["install", "--ignore-scripts", "--no-audit", "--prefix", str(unfinished), f"{package}@{version}"]
            subprocess.run([program("npm", "npm"), *install], check=True, timeout=300)
            unfinished.rename(folder)  # whole or not at all
    return folder / "node_modules"
