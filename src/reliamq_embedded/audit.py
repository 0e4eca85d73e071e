"""Checks whether the broker's file keeps messages safe, and reports what is unsafe as findings (S2).

Each value is read where it takes effect: from the open connection, the file, or its file system.  Nothing is changed.
"""

from __future__ import annotations

import os
import sqlite3
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

from reliamq.parts.rules import Audit, Rule
from reliamq.spi import Durability, Severity, TopicSpec
from reliamq_embedded.opening import APPLICATION_ID, SCHEMA_VERSION
from reliamq_embedded.settings import Location

__all__ = ["audit_of", "check_file", "check_file_system", "check_missing_file", "check_topic"]

MEMORY_FILE_SYSTEMS = frozenset({"tmpfs", "ramfs", "devtmpfs"})
NETWORK_FILE_SYSTEMS = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "afs", "ceph", "glusterfs", "lustre", "fuse.sshfs", "fuse.glusterfs"}
)
DECLARE = "Start the application once, or call 'await app.declare()'."
WHO = "Restart, and find out who changed it."
ENOUGH = "Declare it with what every user of it needs."

TOPIC = "SELECT retention, max_message_bytes FROM topic WHERE name = ?"
GROUPS = "SELECT g.name FROM group_ g JOIN topic t ON t.id = g.topic_id WHERE t.name = ?"

TOPIC_THERE = Rule("topic", "declared", "Publishing to it is rejected as unroutable.", DECLARE, Severity.RISKS)
FILE_THERE = Rule(
    "file",
    "there",
    "If the file existed before, the messages in it are gone.",
    "Correct the URL or restore the file. In a new project, start the application once to create it.",
    required="an existing file",
)
FILE_RULES = (
    FILE_THERE,
    Rule("journal_mode", "wal", "A crash can tear a transaction, or readers and writers block one another.", WHO),
    Rule("synchronous", 2, "A confirmed message can be lost in a power cut.", WHO),
    Rule("application_id", str(APPLICATION_ID), "The file was turned into another application's.", WHO),
    Rule("user_version", str(SCHEMA_VERSION), "Another reliamq has changed the schema while this one runs.", WHO),
)
DISK = "a local disk"
MOVE = "Move the file to a local disk."
FORGETS = "It is memory: a restart of the machine loses every message."
FAR = "It is reached over a network, where SQLite's locks and shared memory do not hold."
FILE_SYSTEM_RULES = (
    Rule("file system", lambda kind: kind not in MEMORY_FILE_SYSTEMS, FORGETS, MOVE, required=DISK),
    Rule("file system", lambda kind: kind not in NETWORK_FILE_SYSTEMS, FAR, MOVE, required=DISK),
    Rule(
        "file system",
        lambda kind: kind != "overlay",
        "It belongs to a container: the next container begins without the messages.",
        "Mount a volume, and put the file there.",
        Severity.RISKS,
        required="a volume",
    ),
)
MODE = Rule(
    "mode",
    lambda mode: mode[8] != "w",
    "Any user of the machine can change or delete messages.",
    "chmod o-w {name}",
    Severity.RISKS,
    required="not writable by others",
)


def audit_of(topics: Sequence[TopicSpec], durability: Durability) -> Audit:
    """Return a new audit, with a finding for each topic that asks for more than the broker can promise (P1).

    durability: what the broker can promise.
    """
    audit = Audit(Durability.FSYNCED)  # findings on the file are not milder for topics that ask for less
    why = "Messages are lost with the machine's disk."
    fix = "Use a networked broker (kafka://, rabbitmq://, redis://), or require only 'fsynced'."
    if durability is Durability.DEVELOPMENT:
        why, fix = "Messages are lost with the process.", "Use embedded:// with a file, or a networked broker."
    for spec in topics:
        if spec.durability > durability:
            rule = Rule("durability", spec.durability.name.lower(), why, fix)
            audit.say(rule, f"topic {spec.name}", durability.name.lower())
    return audit


def check_topic(audit: Audit, connection: sqlite3.Connection, spec: TopicSpec) -> None:
    """Add a finding for each value of a topic and its groups that differs from what the application declares."""
    row = connection.execute(TOPIC, (spec.name,)).fetchone()
    if row is None:
        audit.say(TOPIC_THERE, f"topic {spec.name}", "missing")
        return
    groups = dict.fromkeys((f"group {group.name}" for group in spec.groups), "missing")
    groups |= {f"group {name}": "declared" for (name,) in connection.execute(GROUPS, (spec.name,)).fetchall()}
    values = {"retention": timedelta(seconds=row[0]), "max_message_bytes": row[1], **groups}
    audit.check(_rules_of(spec), {spec.name: values}, kind="topic")


def _rules_of(spec: TopicSpec) -> Iterator[Rule]:
    kept, limit = spec.retention, spec.max_message_bytes
    later = "A group that is declared later misses what was removed before."
    larger = "Larger messages are rejected; none that was confirmed is lost."
    more = "It was declared with more before, and declaring never lowers; nothing is lost."
    nothing = "Until it is declared it gets nothing; what is published now it gets only within the retention."
    yield Rule("retention", lambda found: found >= kept, later, ENOUGH, Severity.RISKS, required=str(kept))
    yield Rule("retention", lambda found: found <= kept, more, ENOUGH, Severity.NOTE, required=str(kept))
    yield Rule("max_message_bytes", limit, larger, ENOUGH, Severity.NOTE)
    yield Rule("max_message_bytes", lambda found: found <= limit, more, ENOUGH, Severity.NOTE, required=str(limit))
    for group in spec.groups:
        yield Rule(f"group {group.name}", "declared", nothing, DECLARE)


def check_missing_file(audit: Audit, location: Location, topics: Sequence[TopicSpec]) -> None:
    """Add the findings that the broker's file and all topics are missing."""
    audit.say(FILE_THERE, location.path or location.url, "missing")
    for spec in topics:
        audit.say(TOPIC_THERE, f"topic {spec.name}", "missing")


def check_file(audit: Audit, connection: sqlite3.Connection, path: str) -> None:
    """Add findings on the open file, its connection, and the files that SQLite and the broker keep beside it."""
    modes: dict[str, dict[str, object]] = {}
    for name in (path, f"{path}-wal", f"{path}-shm", f"{path}-lock"):
        with suppress(FileNotFoundError):
            modes[name] = {"mode": stat.filemode(os.stat(name).st_mode)}
    values: dict[str, object] = {"file": "there" if path in modes else "missing"}
    for name in ("journal_mode", "synchronous", "application_id", "user_version"):
        (values[name],) = connection.execute(f"PRAGMA {name}").fetchone()
    audit.check(FILE_RULES, {path: values})
    audit.check([MODE], modes, kind="file")


def check_file_system(audit: Audit, path: str, mounts: Path = Path("/proc/mounts")) -> None:
    """Add a finding if the file is not on a local disk, or if the kernel's table of `mounts` cannot be read."""
    try:
        kind = _kind_of_mount(path, mounts.read_text(encoding="utf-8", errors="surrogateescape"))
    except OSError as error:
        audit.unseen(path, "file system", "unknown", f"Make sure that it is a local disk ({mounts}: {error.strerror}).")
    else:
        audit.check(FILE_SYSTEM_RULES, {path: {"file system": kind}})


def _kind_of_mount(path: str, table: str) -> str:
    """Return the type of the file system at a path.  table: the text of `/proc/mounts`."""
    best, kind = "", "unknown"
    for line in table.splitlines():
        fields = line.split(" ")
        if len(fields) < 3:
            continue
        point = fields[1].replace("\\040", " ").rstrip("/")
        if len(point) >= len(best) and (path + "/").startswith(point + "/"):  # of equal points the last counts
            best, kind = point, fields[2]
    return kind
