"""Audits the broker's file for settings that can lose messages (S2).

The audit is read-only. Each value is read where it takes effect: on the connection, the file, or its file system.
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
from reliamq.runtime.text import describe_duration
from reliamq.spi import Durability, Severity, TopicSpec
from reliamq_embedded.connection import APPLICATION_ID, SCHEMA_VERSION
from reliamq_embedded.settings import Location

__all__ = ["check_file", "check_file_system", "check_missing_file", "check_topic", "start_audit"]

MEMORY_FILE_SYSTEMS = frozenset({"tmpfs", "ramfs", "devtmpfs"})
NETWORK_FILE_SYSTEMS = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "afs", "ceph", "glusterfs", "lustre", "fuse.sshfs", "fuse.glusterfs"}
)
DECLARE_FIX = "Start the application once, or call 'await app.declare()'."
RESTART_FIX = "Restart the application, and find out what changed this value."
REDECLARE_FIX = "Declare the topic with a value that suits all its clients."
MOVE_FIX = "Move the file to a local disk."
LOCAL_DISK = "a local disk"

READ_TOPIC = "SELECT retention, max_message_bytes FROM topic WHERE name = ?"
READ_GROUP_NAMES = "SELECT g.name FROM group_ g JOIN topic t ON t.id = g.topic_id WHERE t.name = ?"

TOPIC_EXISTS = Rule(
    "topic",
    "declared",
    "Publishing to it is rejected as unroutable.",
    DECLARE_FIX,
    Severity.RISKS,
    problem="it has not been declared",
)
FILE_EXISTS = Rule(
    "file",
    "present",
    "If the file existed before, its messages are lost.",
    "Correct the URL or restore the file. In a new project, start the application once to create it.",
    required="an existing file",
    problem="the file does not exist",
)
FILE_RULES = (
    FILE_EXISTS,
    Rule(
        "journal_mode", "wal", "A crash can tear a transaction, or readers and writers block each other.", RESTART_FIX
    ),
    Rule("synchronous", 2, "A power failure can lose a confirmed message.", RESTART_FIX),
    Rule("application_id", str(APPLICATION_ID), "Another application has taken over the file.", RESTART_FIX),
    Rule("user_version", str(SCHEMA_VERSION), "Another reliamq version has changed the schema.", RESTART_FIX),
)
FILE_SYSTEM_RULES = (
    Rule(
        "file system",
        lambda kind: kind not in MEMORY_FILE_SYSTEMS,
        "It is stored in memory, so a reboot loses every message.",
        MOVE_FIX,
        required=LOCAL_DISK,
        problem="it is on {found} instead of a local disk",
    ),
    Rule(
        "file system",
        lambda kind: kind not in NETWORK_FILE_SYSTEMS,
        "SQLite's locks and the shared memory of its WAL do not work on a network file system.",
        MOVE_FIX,
        required=LOCAL_DISK,
        problem="it is on {found} instead of a local disk",
    ),
    Rule(
        "file system",
        lambda kind: kind != "overlay",
        "It is a container's writable layer, so replacing the container loses every message.",
        "Mount a volume, and put the file there.",
        Severity.RISKS,
        required="a volume",
        problem="it is on an overlay file system instead of a volume",
    ),
)
NOT_WORLD_WRITABLE = Rule(
    "mode",
    lambda mode: mode[8] != "w",
    "Any user of the machine can change or delete messages.",
    "chmod o-w {name}",
    Severity.RISKS,
    required="not writable by others",
    problem="every user has write permission ({found})",
)


def start_audit(topics: Sequence[TopicSpec], durability: Durability) -> Audit:
    """Return a new audit, with a finding for each topic that requires more than the broker's `durability` (P1)."""
    audit = Audit(Durability.FSYNCED)  # findings about the file keep their severity if the topics require less

    if durability is Durability.DEVELOPMENT:
        why = "Messages are lost when the process exits."
        fix = "Use embedded:// with a file, or a networked broker."
    else:
        why = "Messages are lost if the machine's disk fails."
        fix = "Use a networked broker (kafka://, rabbitmq://, redis://), or require only 'fsynced'."

    for spec in topics:
        if spec.durability > durability:
            rule = Rule("durability", spec.durability.name.lower(), why, fix)
            audit.say(rule, f"topic {spec.name}", durability.name.lower())
    return audit


def check_topic(audit: Audit, connection: sqlite3.Connection, spec: TopicSpec) -> None:
    """Add a finding for each difference between a stored topic and the application's declaration."""
    row = connection.execute(READ_TOPIC, (spec.name,)).fetchone()
    if row is None:
        audit.say(TOPIC_EXISTS, f"topic {spec.name}", "missing")
        return

    groups = dict.fromkeys((f"group {group.name}" for group in spec.groups), "missing")
    groups |= {f"group {name}": "declared" for (name,) in connection.execute(READ_GROUP_NAMES, (spec.name,)).fetchall()}
    values = {"retention": timedelta(seconds=row[0]), "max_message_bytes": row[1], **groups}
    audit.check(_topic_rules(spec), {spec.name: values}, kind="topic")


def _topic_rules(spec: TopicSpec) -> Iterator[Rule]:
    retention = spec.retention
    wanted = describe_duration(retention)
    limit = spec.max_message_bytes

    too_short = "A group that is declared later misses the messages that were already removed."
    too_small = "Larger messages are rejected; no confirmed message is lost."
    higher = "The topic was declared with a higher value before, and declaring never lowers it; nothing is lost."
    undeclared = "The group receives nothing until it is declared, and then only messages within the retention."

    yield Rule("retention", lambda found: found >= retention, too_short, REDECLARE_FIX, Severity.RISKS, required=wanted)
    yield Rule("retention", lambda found: found <= retention, higher, REDECLARE_FIX, Severity.NOTE, required=wanted)
    yield Rule("max_message_bytes", limit, too_small, REDECLARE_FIX, Severity.NOTE)
    yield Rule(
        "max_message_bytes", lambda found: found <= limit, higher, REDECLARE_FIX, Severity.NOTE, required=str(limit)
    )
    for group in spec.groups:
        problem = f"group {group.name} has not been declared"
        yield Rule(f"group {group.name}", "declared", undeclared, DECLARE_FIX, problem=problem)


def check_missing_file(audit: Audit, location: Location, topics: Sequence[TopicSpec]) -> None:
    """Report the broker's file and all topics as missing."""
    audit.say(FILE_EXISTS, location.path or location.url, "missing")
    for spec in topics:
        audit.say(TOPIC_EXISTS, f"topic {spec.name}", "missing")


def check_file(audit: Audit, connection: sqlite3.Connection, path: str) -> None:
    """Check the open file, its connection, and its WAL, shared-memory and lock files."""
    modes: dict[str, dict[str, object]] = {}
    for name in (path, f"{path}-wal", f"{path}-shm", f"{path}-lock"):
        with suppress(FileNotFoundError):
            modes[name] = {"mode": stat.filemode(os.stat(name).st_mode)}

    values: dict[str, object] = {"file": "present" if path in modes else "missing"}
    for name in ("journal_mode", "synchronous", "application_id", "user_version"):
        (values[name],) = connection.execute(f"PRAGMA {name}").fetchone()

    audit.check(FILE_RULES, {path: values})
    audit.check([NOT_WORLD_WRITABLE], modes, kind="file")


def check_file_system(audit: Audit, path: str, mounts: Path = Path("/proc/mounts")) -> None:
    """Add a finding if the file is not on a local disk, or if the mount table cannot be read."""
    try:
        kind = _file_system_type(path, mounts.read_text(encoding="utf-8", errors="surrogateescape"))
    except OSError as error:
        problem = "its file system could not be identified"
        audit.unseen(
            path,
            "file system",
            "unknown",
            f"Make sure that it is a local disk ({mounts}: {error.strerror}).",
            problem=problem,
        )
    else:
        audit.check(FILE_SYSTEM_RULES, {path: {"file system": kind}})


def _file_system_type(path: str, mount_table: str) -> str:
    """Return the type of the file system that contains `path`, given the text of `/proc/mounts`."""
    longest_match = ""
    kind = "unknown"
    for line in mount_table.splitlines():
        fields = line.split(" ")
        if len(fields) < 3:
            continue

        # If a directory is mounted several times, the last mount counts
        mount_point = fields[1].replace("\\040", " ").rstrip("/")
        if len(mount_point) >= len(longest_match) and (path + "/").startswith(mount_point + "/"):
            longest_match = mount_point
            kind = fields[2]
    return kind
