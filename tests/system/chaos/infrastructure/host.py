"""A simulated machine: a network namespace, the processes in it, a wall clock and optionally a disk."""

import os
import shutil
import signal
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.system.chaos.infrastructure.clock import Clock
from tests.system.chaos.infrastructure.commands import execute, wait_for
from tests.system.chaos.infrastructure.disk import Disk

ROUTER = "192.0.2.1"


class Host:
    """One machine.

    Attributes:
        name: The host name, which also names the router's interface to this host.
        folder: For configuration and logs. No fault affects it.
        disk: For the server's data, or None.
    """

    def __init__(self, name, address, folder, disk_megabytes):
        self.name = name
        self.address = address
        self.folder = folder
        self.log = folder / "log"

        folder.mkdir(parents=True)
        folder.chmod(0o777)
        self.log.touch()
        self.clock = Clock(folder / "clock")
        self.disk = Disk(folder / "disk", disk_megabytes) if disk_megabytes else None

        self._namespace = folder / "namespace"
        self._namespace_id = None
        self._children = []
        self._pauses = 0
        self._connect()

    def __repr__(self):
        return self.name

    @property
    def is_on(self):
        return self._namespace_id is not None

    @property
    def is_paused(self):
        return self._pauses > 0

    def start(self, *command, environment=None, user=None):
        """Start a program on this host, with its output in ``log``, and return the process."""
        with self.log.open("ab") as log:
            process = subprocess.Popen(
                self._inside(command, user),
                cwd=self.folder,
                env=self._environment(environment),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._children.append(process)
        return process

    def run(self, *command, environment=None, user=None):
        """Run a program on this host, and return its output."""
        return execute(*self._inside(command, user), cwd=self.folder, env=self._environment(environment))

    def pids(self):
        """Return the ids of the live processes in this host's namespace."""
        for child in self._children:
            child.poll()

        found = []
        for entry in Path("/proc").glob("[0-9]*"):
            with suppress(FileNotFoundError, ProcessLookupError, PermissionError):  # it has just exited
                # The main thread may be a zombie while other threads still hold files.
                if any(self._contains(thread) for thread in (entry / "task").iterdir()):
                    found.append(int(entry.name))
        return found

    @contextmanager
    def paused(self):
        """SIGSTOP all processes. The kernel still accepts connections and acknowledges packets."""
        self._pauses += 1
        self._signal(signal.SIGSTOP)
        self._signal(signal.SIGSTOP)  # for a process that was forked meanwhile
        try:
            yield
        finally:
            self._pauses -= 1
            if not self._pauses:
                self._signal(signal.SIGCONT)

    def kill(self):
        """SIGKILL all processes, and wait until they are gone."""
        wait_for(lambda: not self._signal(signal.SIGKILL), f"the processes on {self} to die", interval=0.02)

    def power_off(self):
        """Stop without a word to any peer, and lose the writes that were not fsynced."""
        execute("ip", "link", "delete", self.name)
        self._signal(signal.SIGSTOP)
        if self.disk:
            self.disk.lose_power()

        self.kill()
        self._namespace_id = None
        execute("umount", self._namespace)
        if self.disk:
            self.disk.unmount()

    def power_on(self):
        """Boot without any program. The new network stack answers old connections with a reset."""
        if self.disk:
            self.disk.mount()
        self._connect()

    def _connect(self):
        self._namespace.touch()
        execute("unshare", f"--net={self._namespace}", "true")
        self._namespace_id = self._namespace.stat().st_ino

        router_side = f"""
            link add name {self.name} type veth peer name eth0 netns {self._namespace}
            link set dev {self.name} up
            route add {self.address} dev {self.name} src {ROUTER}
        """
        host_side = f"""
            link set dev lo up
            address add {self.address}/32 dev eth0
            link set dev eth0 up
            route add default via {ROUTER} dev eth0 onlink
        """
        execute("ip", "-batch", "-", input=router_side)
        execute(*self._inside(["ip", "-batch", "-"], None), input=host_side)

    def _contains(self, thread):
        try:
            return (thread / "ns" / "net").stat().st_ino == self._namespace_id
        except FileNotFoundError:
            return False

    def _signal(self, number):
        pids = self.pids()
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)
        return pids

    def _inside(self, command, user):
        switch_user = [] if user is None else [f"--setuid={user}", f"--setgid={user}"]
        return [shutil.which("nsenter"), f"--net={self._namespace}", *switch_user, *map(str, command)]

    def _environment(self, extra):
        return {**os.environ, **self.clock.environment, **(extra or {})}
