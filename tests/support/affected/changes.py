"""Compares the working tree with a commit, or with its own earlier state."""

import subprocess
from hashlib import sha256

from tests.support.checkout import git


def read_digests(root):
    """Return a digest of each file that Git does not ignore."""
    names = git("ls-files", "-z", "--cached", "--others", "--exclude-standard", root=root).split("\0")
    return {name: sha256((root / name).read_bytes()).hexdigest()[:16] for name in names if (root / name).is_file()}


def changed_between(before, after):
    """Return the files that differ between two results of `read_digests`."""
    return {name for name, _ in before.items() ^ after.items()}


def changed_since(base, root):
    """Return the files that this branch and the working tree have changed. Raises ValueError for an unknown base."""
    try:
        commit = git("merge-base", "HEAD", base, root=root)
    except subprocess.CalledProcessError as error:
        raise ValueError(f"cannot compare with '{base}' ({error.stderr.strip()}); name a commit with BASE=") from error

    tracked = git("diff", "-z", "--name-only", "--no-renames", commit, root=root)
    untracked = git("ls-files", "-z", "--others", "--exclude-standard", root=root)
    return set(filter(None, f"{tracked}\0{untracked}".split("\0")))


def default_base(root):
    """Return the upstream branch, or without one the last commit."""
    branch = git("rev-parse", "--symbolic-full-name", "HEAD", root=root)
    return git("for-each-ref", "--format=%(upstream:short)", branch, root=root) or "HEAD"
