"""An ext4 file system on a loop device, which can lose power or fill up."""

import errno
import fcntl
import os
import shutil
import struct
from contextlib import contextmanager

from tests.system.chaos.infrastructure.commands import execute

_FS_IOC_SHUTDOWN = 0x8004587D
_WITHOUT_LOG_FLUSH = 2
_BLOCK_BYTES = 4096


class Disk:
    """A host's data disk.

    Attributes:
        path: The mount point.
    """

    def __init__(self, path, megabytes):
        self.path = path
        self._image = path.with_suffix(".img")
        self._snapshot = path.with_suffix(".snapshot")

        path.mkdir()
        execute("mkfs.ext4", "-q", "-m", "0", "-b", _BLOCK_BYTES, self._image, f"{megabytes}M")
        self.mount()
        path.chmod(0o777)
        (path / "lost+found").rmdir()

    def mount(self):
        execute("mount", "-o", "loop,noinit_itable", self._image, self.path)

    def unmount(self):
        execute("umount", self.path)

    def lose_power(self):
        """Discard every write that has not reached the device. All I/O fails until the next mount."""
        descriptor = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _FS_IOC_SHUTDOWN, struct.pack("I", _WITHOUT_LOG_FLUSH))
        finally:
            os.close(descriptor)

    @contextmanager
    def full(self):
        """Allocate every free block, so that writes fail with ENOSPC."""
        filler = self.path / "filler"
        with filler.open("wb") as file:
            step = 1 << 30
            while step >= _BLOCK_BYTES:
                try:
                    os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, step)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    step //= 2
        try:
            yield
        finally:
            filler.unlink(missing_ok=True)

    def snapshot(self):
        """Copy all files. The processes that write to them must be paused."""
        shutil.rmtree(self._snapshot, ignore_errors=True)
        execute("cp", "-a", self.path, self._snapshot)

    def restore(self):
        self.wipe()
        execute("cp", "-aT", self._snapshot, self.path)

    def wipe(self):
        execute("find", self.path, "-mindepth", "1", "-delete")
