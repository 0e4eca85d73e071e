/*
 * Outbox claims with replay.
 *
 * Two relays send the messages of one key. A lease can expire at any moment, a send can be in doubt, and a relay can
 * crash between any two steps. The broker loses confirmed messages, and an operator then runs `reliamq outbox replay`
 * while the relays keep working. README.md in this folder explains the notation.
 *
 * Sources:
 *   src/reliamq/outbox/relay.py          Relay._claim_and_send, Relay._relay
 *   src/reliamq/outbox/store.py          SqlOutboxStore._claim, _first_rows, settle
 *   src/reliamq/outbox/sent.py           SentRows.block_replays, retain, replay
 *   src/reliamq/outbox/settlement.py     settle_unchanged
 *   src/reliamq/outbox/claims/rows.py    Rows.free_buckets
 *   src/reliamq/outbox/claims/watermarks.py  LowWatermarks
 *
 * Properties:
 *   nothing_lost  Each committed message is in the outbox, on the broker, or kept for a replay that is still to come.
 *                 When all work has ended, the broker has every message (O2, O4, O7).
 *   in_order      The broker stores a message only if it has all earlier ones (O3). A batch that was read between a
 *                 loss and its replay, or was in flight during the loss, is exempt: lost messages can come late.
 *
 *   Neither depends on the lease, which only keeps relays from sending the same rows at once.
 *
 * Bounds:
 *   MESSAGES messages, LOSSES losses with one replay each. Crashes, expiries and failed sends are unlimited.
 *
 * Assumptions:
 *   - The database loses no commit, and the rows of a key commit in the order of their positions.
 *   - Each loss is followed by a replay whose window includes every lost message, and `outbox.keep` has not expired.
 *   - The broker rejects no message permanently, so no row is parked.
 *
 * Broken variants:
 *   BROKEN_SETTLE_BEFORE_SEND     nothing_lost  Rows leave the outbox before the broker has confirmed them.
 *   BROKEN_IN_DOUBT_IS_CONFIRMED  nothing_lost  A send that is in doubt counts as confirmed.
 *   BROKEN_OLD_CONFIRMATION       nothing_lost  A confirmation from before a replay still removes its row.
 *   BROKEN_REPLAY_WITHOUT_LOCK    nothing_lost  A replay does not wait for a relay that is settling.
 *   BROKEN_UNCHAINED_SEND         in_order      A batch continues after a message that was not confirmed.
 *   BROKEN_REPLAY_IN_STEPS        in_order      A replay takes two transactions, and moves the later rows first.
 *   BROKEN_FLOOR_SURVIVES_REPLAY  in_order      A relay keeps its floor after a replay.
 *   BROKEN_COUNT_BEFORE_ROWS      in_order      A relay checks for replays before it reads rows, and not afterwards.
 */

#ifndef MESSAGES
#define MESSAGES 2
#endif
#ifndef LOSSES
#define LOSSES 1
#endif

#define RELAYS 2

/* A set of messages is a bit mask. The number of a message is also its position in the outbox. */
#define ONLY(message)   (1 << (message))
#define BEFORE(message) (ONLY(message) - 1)
#define HAS(set, message) (((set) & ONLY(message)) != 0)

/* The database */
byte added;                /* how many messages the application has committed */
byte waiting;              /* the rows of reliamq_outbox */
byte kept;                 /* the rows of reliamq_outbox_sent */
byte replays;              /* the counter in reliamq_outbox_replay */
byte settling;             /* how many relays hold the shared lock on that counter */

/* The broker */
byte stored;

/* Variables that only the properties use */
bool replay_is_due;
byte replays_before_loss;
bool is_exempt[RELAYS];
hidden byte nothing_lost, in_order;

inline check_nothing_lost() {
    nothing_lost = (waiting | stored | (replay_is_due -> kept : 0)) == BEFORE(added);
    assert(nothing_lost)
}

inline store_on_broker() {
    in_order = is_exempt[me] || (stored & BEFORE(next)) == BEFORE(next);
    assert(in_order);
    stored = stored | ONLY(next)
}

active proctype Application() {
    do
    :: atomic { added < MESSAGES -> waiting = waiting | ONLY(added); added++ }
    :: added == MESSAGES -> break
    od
}

/* Clears what a relay knows about its batch, so that equal situations are equal states. */
inline end_batch() {
    batch = 0;
    confirmed = 0;
    next = 0;
    is_exempt[me] = false
}

/* A new process starts without memory. */
inline crash() {
    end_batch();
    floor = 0;
    known_replays = 0;
    goto end_idle
}

inline forget_floor_after_replay() {
    known_replays = replays;
#ifndef BROKEN_FLOOR_SURVIVES_REPLAY
    floor = 0
#endif
}

proctype Relay(byte me) {
    byte floor;          /* the relay reads no row below this position (PostgreSQL) */
    byte known_replays;  /* SqlOutboxStore._replays, and OutboxRow.replays of the batch */
    byte batch, confirmed, next;

end_idle:
    do
    /* Floors._raise: up to the first waiting row */
    :: atomic { floor < added && !HAS(waiting, floor) -> floor++ }
    /* Floors._look_below */
    :: atomic { (waiting & BEFORE(floor)) != 0 -> floor = 0 }
    /* Claims.lease. The other relay's lease can expire at any moment, so it never prevents a claim. */
    :: atomic { (waiting & ~BEFORE(floor)) != 0 -> break }
    od;

#ifdef BROKEN_COUNT_BEFORE_ROWS
    atomic {
        if
        :: known_replays != replays -> forget_floor_after_replay()
        :: else
        fi
    }
#endif

    /* SqlOutboxStore._first_rows. Each statement sees the latest commits. `next` stands for the batch limit. */
read_rows:
    atomic {
        select(next : 1 .. MESSAGES);
        batch = waiting & ~BEFORE(floor) & BEFORE(next);
        next = 0;
        is_exempt[me] = replay_is_due && replays == replays_before_loss
    }

#ifndef BROKEN_COUNT_BEFORE_ROWS
    atomic {
        if
        :: known_replays != replays -> forget_floor_after_replay(); end_batch(); goto read_rows
        :: else
        fi
    }
#endif

#ifdef BROKEN_SETTLE_BEFORE_SEND
    atomic { waiting = waiting & ~batch; kept = kept | batch; check_nothing_lost() }
#endif

    /* Publisher.send(chained=True). A late arrival of a message in doubt looks the same as a slow relay. */
    do
    :: atomic { next < MESSAGES && !HAS(batch, next) -> next++ }
    :: atomic {
           HAS(batch, next) ->
           if
           :: store_on_broker(); confirmed = confirmed | ONLY(next); next++  /* confirmed */
           :: if                                                             /* in doubt, or the broker is down */
              :: store_on_broker()
              :: skip
              fi;
#if defined(BROKEN_IN_DOUBT_IS_CONFIRMED)
              confirmed = confirmed | ONLY(next);
              next = MESSAGES
#elif defined(BROKEN_UNCHAINED_SEND)
              next++
#else
              next = MESSAGES
#endif
           fi
       }
    :: atomic { crash() }
    :: atomic {
           /* SqlOutboxStore.settle begins: SentRows.hold locks the counter and reads it */
           next == MESSAGES ->
           settling++;
           batch = 0;
#ifndef BROKEN_OLD_CONFIRMATION
           confirmed = (known_replays == replays -> confirmed : 0);
#endif
           break
       }
    od;

    /* SentRows.take_over, and the commit of the settlement */
    atomic {
        settling--;
        if
        :: kept = kept | (waiting & confirmed);
           waiting = waiting & ~confirmed;
           check_nothing_lost();
           end_batch();
           goto end_idle
        :: crash()
        fi
    }
}

/* The broker loses any of its messages, and the operator replays a window that includes them. */
active proctype Operator() {
    byte losses;
    byte window;  /* a set of messages */

end_healthy:
    do
    :: atomic {
           losses < LOSSES && stored != 0 ->
           select(window : 1 .. BEFORE(MESSAGES));
           stored = stored & ~window;
           losses++;
           replay_is_due = true;
           replays_before_loss = replays;
           is_exempt[0] = true;
           is_exempt[1] = true;
           window = 0
       }

#ifdef BROKEN_REPLAY_IN_STEPS
       atomic { settling == 0 -> replays++; waiting = waiting | (kept & ~ONLY(0)); kept = kept & ONLY(0) }
       atomic { settling == 0 -> replays++; waiting = waiting | kept; kept = 0; replay_is_due = false }
#else
       /* SentRows.replay is one transaction */
       atomic {
#ifndef BROKEN_REPLAY_WITHOUT_LOCK
           settling == 0 ->
#endif
           select(window : 0 .. BEFORE(MESSAGES));
           window = kept & (window | ~stored);
           replays++;
           waiting = waiting | window;
           kept = kept & ~window;
           replay_is_due = false;
           window = 0;
           check_nothing_lost()
       }
#endif
    od
}

init {
    atomic { run Relay(0); run Relay(1) }

    /* `timeout` becomes true when no other process can take a step */
    atomic {
        timeout ->
        nothing_lost = stored == BEFORE(MESSAGES);
        assert(nothing_lost)
    }
}
