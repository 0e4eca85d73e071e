/*
 * Partition ownership on a broker that can go back in time.
 *
 * Two consumers compete for one partition. Its progress is a note on the broker, and each write of the note names the
 * revision before it, which fences a former owner. As on NATS, the log and the notes can each lose their latest
 * writes, after which positions and revisions are used again. README.md in this folder explains the notation.
 *
 * Sources:
 *   src/reliamq/logkit/ownership.py  Ownership.take, _write, _reconcile, _verify, _read, _accept
 *   src/reliamq/logkit/member.py     Member._rebalance
 *   src/reliamq/logkit/history.py    History
 *   src/reliamq/logkit/catalog.py    surviving_progress
 *   src/reliamq/logkit/partition.py  CommittedState.rewound_to, Partition.packed
 *   src/reliamq_nats/truncation.py   find_truncation
 *   src/reliamq_nats/records.py      Reader.newest_read
 *
 * Properties:
 *   nothing_skipped  When a consumer accepts a current read, each earlier message in the log has been handled or is in
 *                    its window. This includes an empty read, so an idle consumer has skipped nothing (S5, C2).
 *   fenced           A consumer never overwrites the progress of a later owner (C12). A write that meets a reused
 *                    revision is exempt; it can cause redeliveries, but nothing_skipped still holds.
 *
 * Bounds:
 *   MESSAGES messages, WRITES writes of the note, ROLLBACKS rollbacks. Crashes and lost replies are unlimited.
 *
 * Assumptions:
 *   - The broker returns to a state of its current history, and its clock does not go back. A message at a reused
 *     position is therefore younger than each message that was lost.
 *   - History.epoch changes before a consumer receives an answer from a broker that went back.
 *   - Messages finish in order, so the progress is one position. Long retries and trimming are left out.
 *   - Membership is left open: a consumer can take or lose the partition at any moment. This includes every decision
 *     of Member._rebalance, with any clock and any state of the group's note.
 *
 * Configurations:
 *   POSTGRESQL  The broker is also the application's database, so a restore undoes effects together with the progress.
 *               Positions and revisions are never reused. An effect whose acknowledgement is still unconfirmed is
 *               assumed to survive; docs/operations/databases.md states that an asynchronous failover can lose effects.
 *
 * Broken variants:
 *   BROKEN_NO_ROLLBACK_DETECTION  nothing_skipped  Older progress is taken for a lost reply, and no log is checked.
 *   BROKEN_OLDER_IS_LOST_REPLY    nothing_skipped  Only the first of these two, on PostgreSQL.
 *   BROKEN_NO_CHECK_ON_TAKE       nothing_skipped  A new owner trusts the stored position.
 *   BROKEN_NO_CHECK_ON_RECONNECT  nothing_skipped  An owner continues after a reconnect without a check.
 *   BROKEN_CHECK_ONLY_LOG_END     nothing_skipped  A log that has grown past its former end counts as intact.
 *   BROKEN_EPOCH_AFTER_TAKE       nothing_skipped  A new owner notes the epoch after it has checked the log.
 *   BROKEN_EPOCH_AFTER_READ       nothing_skipped  Records that were in flight during a reconnect count as verified.
 *   BROKEN_TIME_OF_OTHER_READS    nothing_skipped  The storage time of a batch includes the reads of other groups.
 *   BROKEN_UNCONDITIONAL_WRITE    fenced           The progress is written without its expected revision.
 *   BROKEN_ADOPT_ANY_REVISION     fenced           After a refused write, a consumer does not compare the owner.
 *
 * Known limits:
 *   LIMIT_REUSED_REVISION         fenced           Without the exemption, the property does not hold.
 */

#ifndef MESSAGES
#define MESSAGES 2
#endif
#ifndef WRITES
#define WRITES 3
#endif
#ifndef ROLLBACKS
#define ROLLBACKS 1
#endif

#ifdef BROKEN_OLDER_IS_LOST_REPLY
#define POSTGRESQL
#endif

#define CONSUMERS 2
#define MAX(a, b) ((a) > (b) -> (a) : (b))

/* Messages are numbered from 1 in the order of publishing, so the number is also the storage time. */
#define ONLY(message) (1 << (message))

typedef Progress {
    byte revision;
    byte owner;         /* unique for each time that the partition is taken */
    byte top;           /* every record up to this position is finished */
    byte stored_until;  /* no record that was read was stored later */
    byte written_at
}

inline copy(source, target) {
    target.revision = source.revision;
    target.owner = source.owner;
    target.top = source.top;
    target.stored_until = source.stored_until;
    target.written_at = source.written_at
}

/* The broker */
byte log[MESSAGES + 1];  /* the message at each position, from 1 */
byte log_end;
Progress note;
Progress snapshot;       /* the note to which a rollback returns */
byte last_revision;
byte clock;              /* counts the writes of the note, and never goes back */
byte epoch;              /* counts the rollbacks */
byte published;

/*
 * A consumer's tasks run concurrently, so a consumer is one loop of steps, and `stage` is the next step of the task
 * that takes the partition and then reads it.
 */
mtype = { CLAIM, READ, RECEIVE, CHECK_LOG };

typedef Share {
    mtype stage;                /* 0 without the partition */
    Progress progress;          /* `revision` and `written_at` are those of the last confirmed write */
    byte confirmed_top;         /* `top` of that write; only for POSTGRESQL */
    byte read_to;
    byte window[MESSAGES + 1];  /* the unfinished message at each position */
    byte verified_epoch;
    byte read_epoch;            /* the epoch before the current read */
    byte record;                /* the answer to that read; 0 if it is empty */
    byte newest                 /* History.newest_read */
}

Share shares[CONSUMERS];

#define share   shares[_pid]
#define HAS_TURN (clock > 0 || _pid == 0)  /* the consumers are alike, so the first owner can be fixed */
#define IS_OWNER (share.stage != 0 && share.stage != CLAIM)

/* Variables that only the properties use */
byte handled;                  /* a bit mask of messages */
bool is_current[CONSUMERS];    /* the broker has not gone back since the consumer's read was answered */
bool has_lost_revision[CONSUMERS];  /* the consumer expects a revision that may be used again */
hidden byte nothing_skipped, fenced;

hidden byte position, surviving;  /* scratch values within one step */

/* Ownership.drop, or a crash */
inline drop() {
    share.stage = 0;
    share.progress.revision = 0;
    share.progress.owner = 0;
    share.progress.top = 0;
    share.progress.stored_until = 0;
    share.progress.written_at = 0;
    share.confirmed_top = 0;
    share.read_to = 0;
    share.verified_epoch = 0;
    has_lost_revision[_pid] = false;
    for (position : 1 .. MESSAGES) { share.window[position] = 0 }
    end_read()
}

inline end_read() {
    share.read_epoch = 0;
    share.record = 0;
    share.newest = 0;
    is_current[_pid] = false
}

/* find_truncation: sets `surviving` to the last position up to `last_read` whose record has not been lost. */
inline find_surviving(last_read) {
#if defined(POSTGRESQL) || defined(BROKEN_NO_ROLLBACK_DETECTION)
    surviving = last_read
#elif defined(BROKEN_CHECK_ONLY_LOG_END)
    surviving = (log_end < last_read -> log_end : last_read)
#else
    surviving = 0;
    do
    :: surviving < last_read && surviving < log_end && log[surviving + 1] <= share.progress.stored_until -> surviving++
    :: else -> break
    od;
    skip
#endif
}

/* Log.write, after its condition has held */
inline write_note() {
    clock++;
    last_revision++;
    copy(share.progress, note);
    note.revision = last_revision;
    note.written_at = clock
}

inline confirm_write() {
    has_lost_revision[_pid] = false;
    share.progress.revision = note.revision;
    share.progress.written_at = note.written_at;
#ifdef POSTGRESQL
    share.confirmed_top = note.top
#endif
}

/* Ownership._reconcile */
inline reconcile() {
    if
#ifndef BROKEN_ADOPT_ANY_REVISION
    :: note.owner != share.progress.owner -> drop()
#endif
#if !defined(BROKEN_NO_ROLLBACK_DETECTION) && !defined(BROKEN_OLDER_IS_LOST_REPLY)
    :: note.owner == share.progress.owner && note.written_at < share.progress.written_at -> drop()
#endif
    :: else -> share.progress.revision = note.revision
    fi
}

/* Ownership._accept */
inline accept_record() {
    for (position : 1 .. share.read_to) {
        nothing_skipped = !is_current[_pid] || position > log_end ||
            (handled & ONLY(log[position])) != 0 || share.window[position] == log[position];
        assert(nothing_skipped)
    }

    if
    :: share.record != 0 ->
       share.read_to++;
       share.window[share.read_to] = share.record;
       share.progress.stored_until = MAX(share.progress.stored_until, share.newest)
    :: else
    fi;
    end_read();
    share.stage = READ
}

active [CONSUMERS] proctype Consumer() {
end:
    do
    /* Ownership.take reads the progress, and rewinds it to the records that have survived */
    :: d_step {
           share.stage == 0 && clock < WRITES && HAS_TURN ->
           share.verified_epoch = epoch;
           copy(note, share.progress);
#ifndef BROKEN_NO_CHECK_ON_TAKE
           find_surviving(note.top);
           share.progress.top = surviving;
#endif
           share.read_to = share.progress.top;
           share.stage = CLAIM
       }

    /* It then claims the partition. A refused claim and a lost reply both end in drop(). */
    :: d_step {
           share.stage == CLAIM && clock < WRITES && note.revision == share.progress.revision ->
           share.progress.owner = clock + 1;
           write_note();
           confirm_write();
#ifdef BROKEN_EPOCH_AFTER_TAKE
           share.verified_epoch = epoch;
#endif
           share.stage = READ
       }

    /* Ownership._read: the broker answers Log.read */
    :: d_step {
           share.stage == READ ->
           share.read_epoch = epoch;
           share.record = (share.read_to < log_end -> log[share.read_to + 1] : 0);
           is_current[_pid] = true;
           share.stage = RECEIVE
       }

    /* The call returns, possibly after another task has reconnected */
    :: d_step {
           share.stage == RECEIVE ->
#ifdef BROKEN_TIME_OF_OTHER_READS
           share.newest = MAX(share.record, log[log_end]);
#else
           share.newest = share.record;
#endif
#ifdef BROKEN_EPOCH_AFTER_READ
           share.read_epoch = epoch;
#endif
           if
#if !defined(BROKEN_NO_CHECK_ON_RECONNECT) && !defined(BROKEN_NO_ROLLBACK_DETECTION)
           :: epoch != share.verified_epoch -> share.stage = CHECK_LOG; reconcile()  /* Ownership._verify begins */
#endif
           :: else -> accept_record()
           fi
       }

    /* Ownership._verify compares the log with what was read from it */
    :: d_step {
           share.stage == CHECK_LOG ->
           share.verified_epoch = share.read_epoch;
           find_surviving(share.read_to);
           if
#ifndef POSTGRESQL
           :: surviving < share.read_to -> drop()
#endif
           :: else -> accept_record()
           fi
       }

    /* A handler finishes the next message. It may do so after the partition has a new owner. */
    :: d_step {
           IS_OWNER && share.progress.top < share.read_to ->
           share.progress.top++;
           handled = handled | ONLY(share.window[share.progress.top]);
           share.window[share.progress.top] = 0
       }

    /* Ownership._write */
    :: atomic {
#ifdef BROKEN_UNCONDITIONAL_WRITE
           IS_OWNER && clock < WRITES ->
#else
           IS_OWNER && clock < WRITES && note.revision == share.progress.revision ->
#endif
#ifdef LIMIT_REUSED_REVISION
           fenced = note.owner == share.progress.owner;
#else
           fenced = note.owner == share.progress.owner || has_lost_revision[_pid];
#endif
           assert(fenced);
           write_note();
           if
           :: confirm_write()
           :: skip  /* the reply is lost */
           fi
       }

    /* Ownership._handle_conflict, after a refused write */
    :: d_step { IS_OWNER && note.revision != share.progress.revision -> reconcile() }

    /* A rebalance, a session timeout or a crash */
    :: d_step { share.stage != 0 -> drop() }
    od
}

/* Whether a consumer has finished the record at `position`, and has no confirmation of that progress */
#define IS_UNCONFIRMED(c) (shares[c].confirmed_top < position && position <= shares[c].progress.top)

inline restore_note() {
#ifdef POSTGRESQL
    for (position : snapshot.top + 1 .. note.top) {
        handled = (IS_UNCONFIRMED(0) || IS_UNCONFIRMED(1) -> handled : handled & ~ONLY(log[position]))
    }
#else
    last_revision = snapshot.revision;
    has_lost_revision[0] = has_lost_revision[0] || shares[0].progress.revision > last_revision;
    has_lost_revision[1] = has_lost_revision[1] || shares[1].progress.revision > last_revision;
#endif
    copy(snapshot, note)
}

active proctype Broker() {
end:
    do
    :: d_step { published < MESSAGES -> published++; log_end++; log[log_end] = published }
    :: d_step { epoch < ROLLBACKS && snapshot.written_at != note.written_at -> copy(note, snapshot) }

    /* A restore or a power cut */
    :: atomic {
           epoch < ROLLBACKS ->
           epoch++;
           is_current[0] = false;
           is_current[1] = false;
#ifdef POSTGRESQL
           restore_note();
#else
           if
           :: restore_note()
           :: skip
           fi;
           do
           :: log_end > 0 -> log[log_end] = 0; log_end--
           :: break
           od;
#endif
           copy(note, snapshot)
       }
    od
}
