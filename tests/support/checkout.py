"""Identifies the source that a result belongs to."""

import shutil
import subprocess
from dataclasses import dataclass

from tests import ROOT


def git(*arguments, root=ROOT):
    """Return the output of a Git command. It leaves the index alone, which may belong to another user."""
    command = [shutil.which("git") or "git", "--no-optional-locks", *arguments]
    return subprocess.run(command, cwd=root, check=True, capture_output=True, text=True).stdout.rstrip()


@dataclass(frozen=True)
class Checkout:
    """The working tree at one moment.

    Attributes:
        changes: Uncommitted changes and untracked files, as `git status` lists them.
        written_at: When a tracked file was last written. This also shows an edit that has been undone.
    """

    commit: str
    changes: str
    written_at: int

    @classmethod
    def read(cls, root=ROOT):
        paths = [root / name for name in git("ls-files", "-z", root=root).split("\0")]
        return cls(
            git("rev-parse", "--short=8", "HEAD", root=root),
            git("status", "--porcelain", "--untracked-files=normal", root=root),
            max(path.stat().st_mtime_ns for path in paths if path.is_file()),
        )

    def label(self):
        """Return the commit, with a suffix unless the tree was clean and is still the same."""
        return f"{self.commit}-dirty" if self.changes or self != self.read() else self.commit
