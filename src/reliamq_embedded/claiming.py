"""Chooses the messages that a member gets next, and leases them to it.

First come messages that were set aside or came back and are ready now, then new ones from the topic's log.  A message
is set aside while another member has its key, or while an earlier message of its key waits.  So it delays no other key
(C3), and the log is read only once.  The cost depends on how many messages the member gets, not on how many wait.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Any

from reliamq_embedded.chains import join_due, recover_expired
from reliamq_embedded.rows import LEASED, MESSAGE_JSON, WAITING

__all__ = ["Member", "Taken", "Wanted", "claim", "look"]

# CROSS JOIN and INDEXED BY tell SQLite the order and the index: without statistics it may read a whole group instead.
READ_GROUP = """
SELECT g.name, g.cursor, t.last, g.claims + 1,
  EXISTS (SELECT 1 FROM delivery d INDEXED BY delivery_behind
    WHERE d.group_id = g.id AND d.state = 4 AND d.position <= g.cursor),
  (SELECT min(due_at) FROM delivery d WHERE d.group_id = g.id AND d.state = 1),
  (SELECT min(due_at) FROM delivery d WHERE d.group_id = g.id AND d.state = 2),
  (SELECT min(due_at) FROM delivery d WHERE d.group_id = g.id AND d.state = 3)
FROM group_ g JOIN topic t ON t.id = g.topic_id WHERE g.id = :group AND g.name = :name AND t.name = :topic"""

HEADS = """
SELECT json_group_array(json_array(position, size, keyed)) FROM (
  SELECT d.position, m.size, d.chain IS NOT NULL AS keyed FROM delivery d JOIN message m ON m.seq = d.seq
  WHERE d.group_id = :group AND d.state = 1 AND d.due_at <= :now ORDER BY d.due_at, d.position LIMIT :limit)"""

FOLLOWERS = """
SELECT json_group_array(json_array(h.value, f.position, m.size, f.due_at))
FROM json_each(:heads) h
CROSS JOIN delivery d ON d.group_id = :group AND d.position = h.value
CROSS JOIN delivery f ON f.group_id = :group AND f.position IN (
  SELECT w.position FROM delivery w
  WHERE w.group_id = :group AND w.chain = d.chain AND w.state = 0 ORDER BY w.position LIMIT :depth)
JOIN message m ON m.seq = f.seq"""

LEASE = """
UPDATE delivery SET state = 2, owner = :owner, claim = :claim, due_at = :until
WHERE group_id = :group AND position IN (SELECT value FROM json_each(:positions))"""

SCAN = """
SELECT json_group_array(json_array(seq, size, blocked)) FROM (
  SELECT m.seq, m.size, m.key IS NOT NULL AND (
    EXISTS (SELECT 1 FROM delivery d WHERE d.group_id = :group AND d.chain = m.key AND d.state < 2)
    OR coalesce((
      SELECT d.owner FROM delivery d WHERE d.group_id = :group AND d.chain = m.key AND d.state = 2 LIMIT 1
      ), :owner) <> :owner) AS blocked
  FROM message m
  WHERE m.seq > :cursor AND m.seq <= :last AND (m.only_group IS NULL OR m.only_group = :name)
  ORDER BY m.seq LIMIT :scan)"""

TAKE_IN = """
INSERT INTO delivery (group_id, position, seq, chain, state, due_at, owner, claim)
SELECT :group, m.seq, m.seq, m.key, :state, :until, :owner, :claim
FROM json_each(:seqs) s CROSS JOIN message m ON m.seq = s.value"""

ADVANCE = "UPDATE group_ SET cursor = :cursor, claims = :claim, members = max(members, :owner) WHERE id = :group"

FETCH = f"""
SELECT json_group_array(json_array(d.position, d.failures, d.crashes, d.handed_out, {MESSAGE_JSON}))
FROM json_each(:positions) p
CROSS JOIN delivery d ON d.group_id = :group AND d.position = p.value
CROSS JOIN message m ON m.seq = d.seq"""

SCAN_AHEAD = 500  # messages read beyond what is wanted, once some had to be set aside
ROUNDS = 3  # readings of the log in one transaction, so that it stays short


@dataclass(frozen=True, slots=True)
class Member:
    """Identifies a member.  group: the number of its group.  owner: the member's own number in the group.

    topic, name: of its group.  After a restore of the file, the number may belong to another group.
    """

    group: int
    owner: int
    topic: str
    name: str


@dataclass(slots=True)
class Wanted:
    """Counts how many messages and bytes `claim` may still take."""

    messages: int
    bytes: int
    empty: bool = True  # nothing was taken: the first message fits whatever its size

    @property
    def room(self) -> bool:
        """True until as many messages or bytes as wanted are taken."""
        return self.messages > 0 and (self.bytes > 0 or self.empty)

    def fits(self, size: int) -> bool:
        """Return whether a message of `size` bytes may still be taken, and if so, subtract it from what is left."""
        if self.messages <= 0 or (size > self.bytes and not self.empty):
            return False
        self.messages -= 1
        self.bytes -= size
        self.empty = False
        return True


Taken = tuple[int, Sequence[Sequence[Any]]]
"""The number of a claim, and a row for each message: position, failures, crashes, handed_out, and its columns."""


def look(connection: sqlite3.Connection, member: Member, now: float) -> float | None:
    """Return the seconds until the member may get messages.  None: it gets none until somebody publishes or settles."""
    found = _read_group(connection, member)
    if found is None:
        return 0.0
    _, cursor, last, _, passed, *due_at = found
    if cursor < last or passed:
        return 0.0
    times = [time for time in due_at if time is not None]
    return max(0.0, min(times) - now) if times else None


def claim(
    connection: sqlite3.Connection, member: Member, wanted: Wanted, *, now: float, until: float, read_on: bool = True
) -> Taken | None:
    """Lease the next messages to a member until the time `until`, and return them; None: the group no longer exists.

    now, until: in seconds since 1970.
    wanted: how many messages and bytes may be taken; what is taken is subtracted from it.
    read_on: whether to take new messages from the topic's log too.
    """
    values = {"group": member.group, "owner": member.owner, "now": now, "until": until}
    state = _read_group(connection, member)
    if state is None:
        return None
    name, cursor, last, number, passed, *due_at = state
    ready, expired, due = (time is not None and time <= now for time in due_at)
    last = last if read_on else cursor
    # A restore sets the counter back. A receipt from before must not match a new claim, or it would settle another
    # message (S5). Microseconds stay far ahead of the counter.
    number = max(number, int(now * 1_000_000))
    values |= {"name": name, "claim": number}
    if expired:
        recover_expired(connection, member.group, now)
    if due or passed:
        join_due(connection, member.group, cursor, now)
    positions = _take_ready(connection, values, wanted) if ready or expired or due or passed else []
    scan = wanted.messages
    for _ in range(ROUNDS):
        if cursor == last or not wanted.room:
            break
        taken, cursor = _take_from_log(connection, values, wanted, (cursor, last, scan))
        positions += taken
        scan = wanted.messages + SCAN_AHEAD  # some messages were set aside
    if not positions and scan > wanted.messages:  # the cursor may just have passed a message that gave way
        join_due(connection, member.group, cursor, now)
        positions = _take_ready(connection, values, wanted)
    connection.execute(ADVANCE, {**values, "cursor": cursor})
    return number, _fetch(connection, member.group, positions) if positions else ()


def _read_group(connection: sqlite3.Connection, member: Member) -> Sequence[Any] | None:
    values = {"group": member.group, "topic": member.topic, "name": member.name}
    row: Sequence[Any] | None = connection.execute(READ_GROUP, values).fetchone()
    return row


def _take_ready(connection: sqlite3.Connection, values: dict[str, Any], wanted: Wanted) -> list[int]:
    """Lease messages that are ready, and later ones of the same keys.  Return the `position` of each.

    values: parameters of the SQL, which also say who gets the messages and until when.
    """
    limit = wanted.messages
    (found,) = connection.execute(HEADS, {**values, "limit": limit}).fetchone()
    heads: list[int] = []
    chains: list[int] = []
    for position, size, keyed in json.loads(found):
        if not wanted.fits(size):
            break
        heads.append(position)
        if keyed:
            chains.append(position)
    positions = heads + _followers(connection, values, wanted, chains) if chains else heads
    if positions:
        connection.execute(LEASE, {**values, "positions": json.dumps(positions)})
    return positions


def _followers(
    connection: sqlite3.Connection, values: dict[str, Any], wanted: Wanted, heads: Sequence[int]
) -> list[int]:
    """Return the positions of more messages to lease: those that come next in their keys and are due.

    heads: the positions of the first messages of these keys.  values: parameters of the SQL.
    """
    if wanted.messages <= 0:
        return []
    depth = -(-wanted.messages // len(heads))
    (found,) = connection.execute(FOLLOWERS, {**values, "heads": json.dumps(heads), "depth": depth}).fetchone()
    taken: list[int] = []
    ended: set[int] = set()
    for head, position, size, due_at in sorted(json.loads(found)):
        if head not in ended and due_at <= values["now"] and wanted.fits(size):
            taken.append(position)
        else:
            ended.add(head)
    return taken


def _take_from_log(
    connection: sqlite3.Connection, values: dict[str, Any], wanted: Wanted, piece: tuple[int, int, int]
) -> tuple[list[int], int]:
    """Read on in the topic's log: lease new messages, and set aside those whose keys must wait.

    piece: the number of the message to begin after, that of the log's last message, and how many messages to read.
    values: parameters of the SQL.
    Returns the positions of the leased messages, and the number of the message up to which the log was read.
    """
    cursor, last, scan = piece
    (found,) = connection.execute(SCAN, {**values, "cursor": cursor, "last": last, "scan": scan}).fetchone()
    rows = sorted(json.loads(found))
    taken: list[int] = []
    aside: list[int] = []
    reached = last if len(rows) < scan else rows[-1][0]
    for seq, size, blocked in rows:
        if blocked:
            aside.append(seq)
        elif wanted.fits(size):
            taken.append(seq)
        else:
            reached = max([cursor, *taken[-1:], *aside[-1:]])
            break
    if aside:
        put = {"state": WAITING, "until": 0, "owner": 0, "claim": 0}
        connection.execute(TAKE_IN, {**values, **put, "seqs": json.dumps(aside)})
    if taken:
        connection.execute(TAKE_IN, {**values, "state": LEASED, "seqs": json.dumps(taken)})
    return taken, reached


def _fetch(connection: sqlite3.Connection, group: int, positions: Sequence[int]) -> list[list[Any]]:
    (found,) = connection.execute(FETCH, {"group": group, "positions": json.dumps(positions)}).fetchone()
    return sorted(json.loads(found), key=itemgetter(0))
