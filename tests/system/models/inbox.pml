/*
 * The inbox, with commits whose outcome is unknown.
 *
 * Two workers receive the same two messages any number of times, alone or as a batch. The database has a synchronous
 * standby. A connection can break before, during or after a commit, the wait for the standby can be cancelled, the
 * primary can restart, and the standby can be promoted. README.md in this folder explains the notation.
 *
 * Sources:
 *   src/reliamq/idempotency/inbox.py                TransactionGuard.transact, _begin, _commit
 *   src/reliamq/idempotency/sqlalchemy_driver.py    SessionTransaction.begin, commit, find_commit, confirm_replication
 *   src/reliamq/database/safeguards/replication.py  replicated_commit, touched
 *   src/reliamq/django/guard.py                     _AtomicTransaction.commit, _note_commit, confirm_replication
 *
 * Properties:
 *   applied_once  No message has more than one effect (I1, I2).
 *   effect_kept   The primary has the effect of each acknowledged message, also after a failover (C1).
 *
 * Bounds:
 *   Two messages and WORKERS workers. Deliveries, crashes, restarts and failovers are unlimited.
 *
 * Assumptions:
 *   - The standby receives commits in order. The promoted server is that standby, and gets a synchronous standby of
 *     its own before it accepts a commit. The former primary accepts no more commits.
 *   - The client learns of a cancelled wait. MySQL and MariaDB do not tell it; see docs/operations/databases.md.
 *   - No processed id expires while its message can still be delivered.
 *   - A commit is visible at once, as on MariaDB. PostgreSQL hides it during the wait, which allows fewer runs.
 *
 * Configurations:
 *   DJANGO  The workers use AtomicGuard, which has no batches, and waits again at once after a cancelled wait.
 *
 * Broken variants:
 *   BROKEN_TRUST_VISIBLE_ID       effect_kept   A duplicate is acknowledged without a write that waits for the standby.
 *   BROKEN_IGNORE_CANCELLED_WAIT  effect_kept   A commit whose wait was cancelled counts as replicated.
 *   BROKEN_IGNORE_MISSING_ID      effect_kept   A duplicate is acknowledged although its update found no row.
 *   BROKEN_SELECT_AFTER_UPDATE    effect_kept   A query after that update decides whether the row exists.
 *   BROKEN_UNKNOWN_IS_COMMITTED   effect_kept   A commit whose outcome is unknown counts as a success.
 *   BROKEN_BATCH_BY_FIRST_ID      effect_kept   The first id of a batch decides whether its commit succeeded.
 *   BROKEN_ID_AFTER_EFFECT        applied_once  The processed id is committed after the effect, and not with it.
 */

#ifndef WORKERS
#define WORKERS 2
#endif

/* A set of messages or of workers is a bit mask. */
#define FIRST  1
#define SECOND 2
#define BOTH   3
#define ME     (1 << _pid)

typedef Server {
    byte processed;  /* the rows of reliamq_processed */
    byte effects     /* the messages whose effect is committed */
}

Server primary, standby;
byte locked;      /* the processed ids that an open transaction has inserted */
byte in_doubt;    /* those among them whose client sent COMMIT and then lost its connection */
byte connected;   /* the workers whose connection to the primary is intact */
byte unsent;      /* the workers whose latest commit has not reached the standby */

byte acknowledged;
hidden byte applied_once, effect_kept;

#define IS_CONNECTED ((connected & ME) != 0)

inline check_effect_kept() {
    effect_kept = (acknowledged & ~primary.effects) == 0;
    assert(effect_kept)
}

inline commit_on_primary(ids) {
    applied_once = (primary.effects & ids) == 0;
    assert(applied_once);
    primary.effects = primary.effects | ids;
#ifndef BROKEN_ID_AFTER_EFFECT
    primary.processed = primary.processed | ids;
#endif
    locked = locked & ~ids
}

/* The possible answers to COMMIT. A connection can also break at any moment, which needs no condition. */
#ifdef BROKEN_IGNORE_CANCELLED_WAIT
#define IS_REPLICATED IS_CONNECTED
#else
#define IS_REPLICATED (IS_CONNECTED && (unsent & ME) == 0)
#endif
#define IS_WAIT_CANCELLED (IS_CONNECTED && (unsent & ME) != 0)

active [WORKERS] proctype Worker() {
    byte messages;  /* the messages of this attempt */
    byte first;     /* the one whose processed id is inserted first */
    bool is_stored;

    /* After EffectBusy, any other error or a crash, nothing is acknowledged and the message is delivered again */
deliver:
    atomic {
        connected = connected & ~ME;
        unsent = unsent & ~ME;
        is_stored = false;
        if
        :: messages = FIRST; first = FIRST
        :: messages = SECOND; first = SECOND
#ifndef DJANGO
        :: messages = BOTH; first = FIRST
#endif
        fi
    }

    /* _begin and mark_too. An INSERT waits for an open transaction that has inserted the same id. */
    atomic {
        (locked & messages) == 0 ->
        if
        :: (primary.processed & first) != 0 -> messages = first; goto confirm_replication
#ifndef DJANGO
        :: (primary.processed & messages) == SECOND && first == FIRST -> goto deliver
#endif
        :: else -> locked = locked | messages; connected = connected | ME
        fi
    }

    /* The handler runs, and _commit sends COMMIT */
    atomic {
        if
        :: IS_CONNECTED -> commit_on_primary(messages); unsent = unsent | ME
        :: IS_CONNECTED -> locked = locked & ~messages; goto deliver          /* the handler fails */
        :: IS_CONNECTED -> in_doubt = in_doubt | messages; goto outcome_unknown  /* the connection breaks */
        :: else -> goto outcome_unknown                                       /* the server has restarted */
        fi
    }

#ifdef BROKEN_ID_AFTER_EFFECT
    primary.processed = primary.processed | messages;
#endif

    /* _commit_replicated */
    if
    :: IS_REPLICATED -> goto acknowledge
#ifdef DJANGO
    :: IS_WAIT_CANCELLED -> goto confirm_replication
#else
    :: IS_WAIT_CANCELLED -> goto deliver
#endif
    :: true -> goto outcome_unknown
    fi;

    /* find_commit: insert the id again on a new connection, and roll that back */
outcome_unknown:
    atomic {
        if
#ifdef BROKEN_UNKNOWN_IS_COMMITTED
        :: true -> goto acknowledge
#endif
#ifdef BROKEN_BATCH_BY_FIRST_ID
        :: (locked & first) == 0 && (primary.processed & first) != 0
#else
        :: (locked & first) == 0 && (primary.processed & first) != 0 && messages == first
#endif
        :: true -> goto deliver  /* a batch, a missing id, or no database */
        fi
    }

    /* confirm_replication. This is a new transaction, possibly on a new primary. */
confirm_replication:
#ifdef BROKEN_TRUST_VISIBLE_ID
    goto acknowledge;
#endif
    atomic {
        connected = connected | ME;
        is_stored = (primary.processed & first) != 0;

        /* An UPDATE that finds no row writes nothing, so its commit waits for nothing */
        unsent = (is_stored -> unsent | ME : unsent & ~ME)
    }

#ifdef BROKEN_SELECT_AFTER_UPDATE
    is_stored = (primary.processed & first) != 0;
#endif

    if
#ifdef BROKEN_IGNORE_MISSING_ID
    :: IS_REPLICATED -> goto acknowledge
#else
    :: IS_REPLICATED && is_stored -> goto acknowledge
#endif
    :: true -> goto deliver  /* a missing row, a cancelled wait or a broken connection */
    fi;

acknowledge:
    atomic {
        acknowledged = acknowledged | messages;
        check_effect_kept();
        goto deliver
    }
}

/* Ends all connections, and rolls back their open transactions. */
inline end_sessions() {
    connected = 0;
    locked = 0;
    in_doubt = 0
}

/* The server is still busy with a COMMIT whose client has gone. It commits or rolls back. */
inline resolve(ids) {
    (in_doubt & ids) == ids ->
    in_doubt = in_doubt & ~ids;
    if
    :: commit_on_primary(ids)
    :: locked = locked & ~ids
    fi
}

active proctype Database() {
    do
    :: atomic { resolve(FIRST) }
    :: atomic { resolve(SECOND) }

    /* Replication */
    :: atomic {
           standby.processed = primary.processed;
           standby.effects = primary.effects;
           unsent = 0
       }

    /* A restart. Commits that were waiting for the standby stay visible. */
    :: atomic { end_sessions() }

    /* A failover */
    :: atomic {
           end_sessions();
           primary.processed = standby.processed;
           primary.effects = standby.effects;
           check_effect_kept()
       }
    od
}
