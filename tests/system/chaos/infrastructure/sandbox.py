"""Confines a run to its own network, mount and process namespaces.

No packet, firewall rule or mount leaves the sandbox. When its first process ends, the kernel kills all the others.
"""

import os
import shutil
import socket
import subprocess
import tempfile
from pathlib import Path

from tests.support.installing import system_program
from tests.system.chaos.infrastructure.commands import SetupError, execute

SCRATCH = Path("/mnt")
"""A memory file system that exists only inside the sandbox."""

_MARKER = "CHAOS_SANDBOX"
_UNSHARE = ["unshare", "--net", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc"]
_PROGRAMS = {"ip": "iproute2", "nft": "nftables", "mkfs.ext4": "e2fsprogs", "gcc": "gcc", "nsenter": "util-linux"}
_PROBE = """
    ip link add name probe type veth peer name peer
    nft add table inet probe
    mount -o loop "$0/disk" "$0"
"""


def is_inside():
    return os.environ.get(_MARKER) == "1" and os.getppid() == 1


def missing_requirement():
    """Return why this machine cannot run the suite, or None."""
    if os.geteuid() != 0:
        return "it needs root, for network namespaces and loop devices"

    for name, package in _PROGRAMS.items():
        system_program(name, package)

    with tempfile.TemporaryDirectory() as folder:
        try:
            execute("mkfs.ext4", "-q", f"{folder}/disk", "8M")
            execute(*_UNSHARE, "sh", "-ec", _PROBE, folder)
        except SetupError as error:
            return f"this machine does not allow namespaces, nftables or loop devices: {error}"
    return None


def start(command, environment=None, **options):
    """Start a command in a new sandbox. The sandbox ends when the command ends, or when the caller dies."""
    # The shell stays as process 1, where it reaps the orphans of killed servers.
    init = ["sh", "-c", '"$@"; exit $?', "sh"]
    arguments = [shutil.which("setpriv"), "--pdeathsig=KILL", *_UNSHARE, *init, *command]
    return subprocess.Popen(arguments, env={**os.environ, **(environment or {}), _MARKER: "1"}, **options)


def prepare():
    """Mount the sandbox's private file systems."""
    if not is_inside():
        raise SetupError("refusing to change mounts and firewall rules outside the sandbox")

    execute("mount", "-t", "tmpfs", "-o", "size=90%,mode=755", "scratch", SCRATCH)
    # A server with a mount namespace of its own must not keep the disks of other hosts mounted.
    execute("mount", "--make-shared", SCRATCH)
    execute("mount", "-t", "tmpfs", "shm", "/dev/shm")  # noqa: S108

    hosts = SCRATCH / "hosts"
    # RabbitMQ resolves the machine's name in each handshake, and would wait for a name server that it cannot reach.
    hosts.write_text(f"127.0.0.1 localhost {socket.gethostname()}\n")
    execute("mount", "--bind", hosts, "/etc/hosts")
