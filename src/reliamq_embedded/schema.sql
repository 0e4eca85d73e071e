-- The schema of the embedded broker. SQLite stores the text of each statement, including the comments inside it, so
-- those are part of the file format.
--
-- All times are Unix times from the clock of the machine that has the file. If that clock steps back, a retry is late
-- by at most its own delay, because `owner` records when it was scheduled. The leases of workers that crashed shortly
-- before the step last longer by the size of the step; nothing is lost.
--
-- A topic is a log. Its messages are numbered topic.id * 2^40 + 1, + 2, …, so a range of `seq` is a segment of one
-- topic's log and needs no index. A consumer group has a cursor in the log, and one `delivery` row for each message
-- before the cursor that it has not acknowledged. So publishing costs the same for any number of groups, a new group
-- costs nothing, and the backlog is the log itself: `delivery` holds only messages that are in flight or set aside.
--
-- `message.topic_id` only serves deduplication, and can be negative; see duplicates.py.
-- `group_.topic_id` is negative if the group was deleted; see groups.py.
--
-- A chain is a group's delivery rows with the same key. `delivery.state` decides which rows can be delivered:
--   0 WAITING   blocked by an earlier message of its chain
--   1 READY     first in its chain, or without a key; can be delivered from `due_at` on
--   2 LEASED    delivered to `owner` under the number `claim`, until `due_at`; a chain has one owner at a time
--   3 DEFERRED  a non-blocking retry: outside its chain until `due_at`, then rejoins it at its new position
--   4 REQUEUED  a non-blocking retry or a replay whose new position the cursor has not reached yet; then DEFERRED

CREATE TABLE topic (
  id INTEGER PRIMARY KEY,
  name TEXT NOT NULL UNIQUE,
  last INTEGER NOT NULL,               -- the highest seq that was ever given in this topic
  retention REAL NOT NULL,             -- seconds that a message is kept after every group has finished it
  max_message_bytes INTEGER NOT NULL
);

CREATE TABLE group_ (
  id INTEGER PRIMARY KEY,
  topic_id INTEGER NOT NULL REFERENCES topic (id),
  name TEXT NOT NULL,
  cursor INTEGER NOT NULL,             -- every seq up to here was handed out, set aside or was not for this group
  claims INTEGER NOT NULL DEFAULT 0,   -- grows with each hand-out: the fencing number of receipts
  members INTEGER NOT NULL DEFAULT 0,  -- grows with each subscription: the number of an owner
  UNIQUE (topic_id, name)
);

CREATE TABLE message (
  seq INTEGER PRIMARY KEY,
  topic_id INTEGER NOT NULL,
  size INTEGER NOT NULL,
  key BLOB,
  only_group TEXT,
  id TEXT NOT NULL,
  type TEXT NOT NULL,
  source TEXT NOT NULL,
  time TEXT NOT NULL,
  content_type TEXT NOT NULL,
  sequence INTEGER,
  headers TEXT,
  body BLOB NOT NULL                   -- last, so that reading the columns before it does not read it
);
CREATE UNIQUE INDEX message_identity ON message (topic_id, id);

CREATE TABLE delivery (
  group_id INTEGER NOT NULL,
  position INTEGER NOT NULL,           -- its place in the group's order: its seq, until it gives way
  seq INTEGER NOT NULL,
  chain BLOB,                          -- the message's key while it is in its chain
  state INTEGER NOT NULL,
  due_at REAL NOT NULL,
  owner INTEGER NOT NULL DEFAULT 0,    -- of a lease; of a retry: the second at which it was set aside
  claim INTEGER NOT NULL DEFAULT 0,
  failures INTEGER NOT NULL DEFAULT 0,
  crashes INTEGER NOT NULL DEFAULT 0,
  handed_out INTEGER NOT NULL DEFAULT 0, -- came back unsettled at least once
  begun INTEGER NOT NULL DEFAULT 0,      -- a start was recorded under this claim
  reason TEXT NOT NULL DEFAULT '',       -- why it was given back last
  PRIMARY KEY (group_id, position)
) WITHOUT ROWID;
CREATE INDEX delivery_chain ON delivery (group_id, chain, state, position, owner) WHERE chain IS NOT NULL;
CREATE INDEX delivery_due ON delivery (group_id, state, due_at, position);
CREATE INDEX delivery_behind ON delivery (group_id, position) WHERE state = 4;
CREATE INDEX delivery_moved ON delivery (seq) WHERE position <> seq;

-- Retention marks: at time `at`, every group had read the log up to `seq`. The retention counts from that time.
CREATE TABLE finished (
  topic_id INTEGER NOT NULL,
  at REAL NOT NULL,
  seq INTEGER NOT NULL,
  PRIMARY KEY (topic_id, at)
) WITHOUT ROWID;

CREATE TABLE dead_letter (
  number INTEGER PRIMARY KEY,
  topic TEXT NOT NULL,
  group_name TEXT NOT NULL,
  id TEXT NOT NULL,
  key BLOB,
  only_group TEXT,
  type TEXT NOT NULL,
  source TEXT NOT NULL,
  time TEXT NOT NULL,
  content_type TEXT NOT NULL,
  sequence INTEGER,
  headers TEXT,
  body BLOB NOT NULL,
  handler TEXT NOT NULL,
  reason TEXT NOT NULL,
  traceback TEXT NOT NULL,
  attempts INTEGER NOT NULL,
  died_at TEXT NOT NULL,
  position TEXT NOT NULL,
  UNIQUE (topic, group_name, id)
);
CREATE INDEX dead_letter_id ON dead_letter (id);
