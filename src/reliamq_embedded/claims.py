"""Selects a consumer's next messages and leases them to it.

A claim first takes delivery rows that are ready, and then new messages from the topic's log. A new message is set aside
as a waiting row if another consumer has leased its key, or if an earlier message of its key is waiting. It therefore
blocks no other key (C3), and the log is read only once. The cost depends on the batch size, not on the backlog.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import Any

from reliamq_embedded.chains import recover_expired, rejoin_due_retries, release_owner
from reliamq_embedded.rows import LEASED, MESSAGE_JSON, WAITING

__all__ = ["Budget", "Claimed", "Member", "claim", "find_idle", "seconds_until_ready"]

# CROSS JOIN and INDEXED BY fix the query plans. Without statistics, SQLite may scan all of a group's rows.
READ_GROUP = """
    SELECT
        g.name,
        g.cursor,
        t.last,
        g.claims + 1,
        EXISTS (
            SELECT 1 FROM delivery d INDEXED BY delivery_behind
            WHERE d.group_id = g.id AND d.state = 4 AND d.position <= g.cursor
        ),
        (SELECT min(due_at) FROM delivery d WHERE d.group_id = g.id AND d.state = 1),
        (SELECT min(due_at) FROM delivery d WHERE d.group_id = g.id AND d.state = 2),
        (SELECT min(due_at) FROM delivery d WHERE d.group_id = g.id AND d.state = 3)
    FROM group_ g
    JOIN topic t ON t.id = g.topic_id
    WHERE g.id = :group AND g.name = :name AND t.name = :topic
"""

READ_IDLE_GROUPS = """
    SELECT json_group_array(json_array(g.id, t.name, g.name))
    FROM group_ g
    JOIN topic t ON t.id = g.topic_id
    WHERE g.cursor >= t.last AND NOT EXISTS (SELECT 1 FROM delivery d WHERE d.group_id = g.id)
"""

READ_HEADS = """
    SELECT json_group_array(json_array(position, size, keyed))
    FROM (
        SELECT d.position, m.size, d.chain IS NOT NULL AS keyed
        FROM delivery d
        JOIN message m ON m.seq = d.seq
        WHERE d.group_id = :group AND d.state = 1 AND d.due_at <= :now
        ORDER BY d.due_at, d.position
        LIMIT :limit
    )
"""

READ_FOLLOWERS = """
    SELECT json_group_array(json_array(h.value, f.position, m.size, f.due_at))
    FROM json_each(:heads) h
    CROSS JOIN delivery d ON d.group_id = :group AND d.position = h.value
    CROSS JOIN delivery f ON f.group_id = :group AND f.position IN (
        SELECT w.position
        FROM delivery w
        WHERE w.group_id = :group AND w.chain = d.chain AND w.state = 0
        ORDER BY w.position
        LIMIT :depth
    )
    JOIN message m ON m.seq = f.seq
"""

LEASE = """
    UPDATE delivery
    SET state = 2, owner = :owner, claim = :claim, due_at = :until
    WHERE group_id = :group AND position IN (SELECT value FROM json_each(:positions))
"""

SCAN_LOG = """
    SELECT json_group_array(json_array(seq, size, blocked))
    FROM (
        SELECT
            m.seq,
            m.size,
            m.key IS NOT NULL AND (
                EXISTS (SELECT 1 FROM delivery d WHERE d.group_id = :group AND d.chain = m.key AND d.state < 2)
                OR coalesce(
                    (
                        SELECT d.owner FROM delivery d
                        WHERE d.group_id = :group AND d.chain = m.key AND d.state = 2
                        LIMIT 1
                    ),
                    :owner
                ) <> :owner
            ) AS blocked
        FROM message m
        WHERE m.seq > :cursor AND m.seq <= :last AND (m.only_group IS NULL OR m.only_group = :name)
        ORDER BY m.seq
        LIMIT :scan
    )
"""

INSERT_DELIVERIES = """
    INSERT INTO delivery (group_id, position, seq, chain, state, due_at, owner, claim)
    SELECT :group, m.seq, m.seq, m.key, :state, :until, :owner, :claim
    FROM json_each(:seqs) s
    CROSS JOIN message m ON m.seq = s.value
"""

ADVANCE = "UPDATE group_ SET cursor = :cursor, claims = :claim, members = max(members, :owner) WHERE id = :group"

FETCH = f"""
    SELECT json_group_array(json_array(d.position, d.failures, d.crashes, d.handed_out, {MESSAGE_JSON}))
    FROM json_each(:positions) p
    CROSS JOIN delivery d ON d.group_id = :group AND d.position = p.value
    CROSS JOIN message m ON m.seq = d.seq
"""

SCAN_AHEAD = 500  # extra messages to scan after some had to be set aside
MAX_SCANS = 3  # per transaction, to keep it short


@dataclass(frozen=True, slots=True)
class Member:
    """Identifies a consumer.

    Attributes:
        group: The row id of its group.
        owner: The consumer's number within the group.
        topic: The name of the group's topic.
        name: The name of the group. Both names are verified, because a restore can give the row id to another group.
    """

    group: int
    owner: int
    topic: str
    name: str


@dataclass(slots=True)
class Budget:
    """How many more messages and bytes a claim may take."""

    messages: int
    bytes: int
    untouched: bool = True  # the first message is allowed whatever its size

    @property
    def has_room(self) -> bool:
        return self.messages > 0 and (self.bytes > 0 or self.untouched)

    def try_take(self, size: int) -> bool:
        """Subtract a message of `size` bytes if it fits, and return whether it did."""
        if self.messages <= 0 or (size > self.bytes and not self.untouched):
            return False

        self.messages -= 1
        self.bytes -= size
        self.untouched = False
        return True


Claimed = tuple[int, Sequence[Sequence[Any]]]
"""The claim number, and one row per message: position, failures, crashes, handed_out, and the message's columns."""


def seconds_until_ready(connection: sqlite3.Connection, member: Member, now: float) -> float | None:
    """Return the seconds until a claim may succeed, or None if that requires a publish or a settlement first."""
    state = _read_group(connection, member)
    if state is None:
        return 0.0

    _, cursor, last, _, cursor_passed_retry, *due_at = state
    if cursor < last or cursor_passed_retry:
        return 0.0

    times = [time for time in due_at if time is not None]
    return max(0.0, min(times) - now) if times else None


def find_idle(connection: sqlite3.Connection) -> set[tuple[int, str, str]]:
    """Return the row id, the topic and the name of each group that has no unacknowledged message."""
    (groups,) = connection.execute(READ_IDLE_GROUPS).fetchone()
    return {(group, topic, name) for group, topic, name in json.loads(groups)}


def claim(
    connection: sqlite3.Connection,
    member: Member,
    budget: Budget,
    *,
    now: float,
    until: float,
    previous: int,
    read_log: bool = True,
) -> Claimed | None:
    """Lease the next messages to a consumer.

    Args:
        connection: A connection in a write transaction.
        member: The consumer.
        budget: The limits of the claim. The claimed messages are subtracted from it.
        now: The current Unix time.
        until: The Unix time at which the leases expire.
        previous: The number of this consumer's previous claim, or 0.
        read_log: Whether to also take new messages from the topic's log.

    Returns:
        The claim, or None if the group no longer exists.
    """
    values = {"group": member.group, "owner": member.owner, "now": now, "until": until}
    state = _read_group(connection, member)
    if state is None:
        return None

    name, cursor, last, number, cursor_passed_retry, *due_at = state
    if number <= previous:
        # A restore has brought back leases that this consumer may have settled. It would overtake their messages (C3).
        release_owner(connection, member.group, member.owner)
        return claim(connection, member, budget, now=now, until=until, previous=0, read_log=read_log)

    ready, expired, due = (time is not None and time <= now for time in due_at)
    last = last if read_log else cursor

    # A restore resets the counter. An old receipt must not match a new claim, or it would settle another message (S5).
    # The time in microseconds stays far ahead of the counter.
    number = max(number, int(now * 1_000_000))
    values |= {"name": name, "claim": number}

    if expired:
        recover_expired(connection, member.group, now)
    if due or cursor_passed_retry:
        rejoin_due_retries(connection, member.group, cursor, now)
    positions = _take_ready(connection, values, budget) if ready or expired or due or cursor_passed_retry else []

    scan = budget.messages
    for _ in range(MAX_SCANS):
        if cursor == last or not budget.has_room:
            break
        taken, cursor = _take_from_log(connection, values, budget, cursor=cursor, last=last, scan=scan)
        positions += taken
        scan = budget.messages + SCAN_AHEAD  # another round is needed only if messages were set aside

    if not positions and scan > budget.messages:  # the cursor may just have passed a non-blocking retry
        rejoin_due_retries(connection, member.group, cursor, now)
        positions = _take_ready(connection, values, budget)

    connection.execute(ADVANCE, {**values, "cursor": cursor})
    return number, _fetch(connection, member.group, positions) if positions else ()


def _read_group(connection: sqlite3.Connection, member: Member) -> Sequence[Any] | None:
    values = {"group": member.group, "topic": member.topic, "name": member.name}
    row: Sequence[Any] | None = connection.execute(READ_GROUP, values).fetchone()
    return row


def _take_ready(connection: sqlite3.Connection, values: dict[str, Any], budget: Budget) -> list[int]:
    """Lease the ready messages and their successors in the same chains, and return their positions."""
    limit = budget.messages
    (found,) = connection.execute(READ_HEADS, {**values, "limit": limit}).fetchone()

    heads: list[int] = []
    chains: list[int] = []
    for position, size, keyed in json.loads(found):
        if not budget.try_take(size):
            break
        heads.append(position)
        if keyed:
            chains.append(position)

    positions = heads + _take_followers(connection, values, budget, chains) if chains else heads
    if positions:
        connection.execute(LEASE, {**values, "positions": json.dumps(positions)})
    return positions


def _take_followers(
    connection: sqlite3.Connection, values: dict[str, Any], budget: Budget, heads: Sequence[int]
) -> list[int]:
    """Return the positions that follow `heads` in their chains, up to the first that is not due or does not fit."""
    if budget.messages <= 0:
        return []

    depth = -(-budget.messages // len(heads))
    (found,) = connection.execute(READ_FOLLOWERS, {**values, "heads": json.dumps(heads), "depth": depth}).fetchone()

    taken: list[int] = []
    ended: set[int] = set()
    for head, position, size, due_at in sorted(json.loads(found)):
        if head not in ended and due_at <= values["now"] and budget.try_take(size):
            taken.append(position)
        else:
            ended.add(head)
    return taken


def _take_from_log(
    connection: sqlite3.Connection, values: dict[str, Any], budget: Budget, *, cursor: int, last: int, scan: int
) -> tuple[list[int], int]:
    """Read up to `scan` messages after `cursor` and up to `last`. Lease each one, or set it aside if blocked.

    Returns:
        The positions of the leased messages, and the new cursor.
    """
    (found,) = connection.execute(SCAN_LOG, {**values, "cursor": cursor, "last": last, "scan": scan}).fetchone()
    rows = sorted(json.loads(found))

    taken: list[int] = []
    set_aside: list[int] = []
    new_cursor = last if len(rows) < scan else rows[-1][0]
    for seq, size, blocked in rows:
        if blocked:
            set_aside.append(seq)
        elif budget.try_take(size):
            taken.append(seq)
        else:
            new_cursor = max([cursor, *taken[-1:], *set_aside[-1:]])
            break

    if set_aside:
        waiting = {"state": WAITING, "until": 0, "owner": 0, "claim": 0}
        connection.execute(INSERT_DELIVERIES, {**values, **waiting, "seqs": json.dumps(set_aside)})
    if taken:
        connection.execute(INSERT_DELIVERIES, {**values, "state": LEASED, "seqs": json.dumps(taken)})
    return taken, new_cursor


def _fetch(connection: sqlite3.Connection, group: int, positions: Sequence[int]) -> list[list[Any]]:
    (found,) = connection.execute(FETCH, {"group": group, "positions": json.dumps(positions)}).fetchone()
    return sorted(json.loads(found), key=itemgetter(0))
