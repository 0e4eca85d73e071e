/*
 * The cutover of a topic from one broker to another, and its rollback.
 *
 * Two relays send the messages of one key from one outbox. One knows both brokers, and the other still has the old
 * configuration. Two coordinators may want different brokers. Each process can stall or crash between any two steps, a
 * send can be in doubt, and a lease can expire at any moment. README.md in this folder explains the notation.
 *
 * Sources:
 *   src/reliamq/deployment/migration/gate.py     Gate.send, _hold_back, _validate
 *   src/reliamq/deployment/migration/barrier.py  Barrier.announce, hold, wait_until_drained, release
 *   src/reliamq/deployment/migration/cutover.py  Cutover._switch
 *   src/reliamq/deployment/migration/routing.py  open_successor
 *   src/reliamq/deployment/registry/watcher.py   Watcher.is_current, lease_end
 *
 * Properties:
 *   in_order      The group applies a message only after all earlier ones (O3, C3). Its inbox skips the duplicates.
 *   one_is_open   At most one broker accepts the topic.
 *   nothing_left  Once a broker is closed, each message is applied, on the other broker, or still in the outbox. So
 *                 the closed broker can be removed without a loss.
 *
 * Bounds:
 *   MESSAGES messages, and SWITCHES cutovers. Crashes, expiries, failed sends and timeouts of a hold are unlimited.
 *
 * Assumptions:
 *   - The monotonic clocks run at the same rate, so that waiting for the length of a lease outlasts every older one.
 *   - Every group has a worker on both brokers, and non-blocking retries are exempt from the order.
 *   - A coordinator of version 0.3 or 0.4 meets no extended lease, or a worker cancels its announcement in time.
 *   - Adding partitions is the same protocol, in which the two brokers stand for a key's old and new partition.
 *
 * Broken variants:
 *   BROKEN_NO_CHECK_BEFORE_SEND   in_order      A relay checks the route only after it has sent.
 *   BROKEN_NO_CHECK_AFTER_SEND    nothing_left  A confirmation counts although the relay's lease has expired.
 *   BROKEN_NO_ANNOUNCEMENT        nothing_left  A hold begins while a relay still relies on a long lease.
 *   BROKEN_NO_PLAN                nothing_left  The coordinator does not wait for extended leases, like that of 0.4.
 *   BROKEN_DRAIN_AT_ONCE          nothing_left  The drain begins while a relay still relies on a short lease.
 *   BROKEN_NO_DRAIN               nothing_left  The topic switches before its earlier messages are finished.
 *   BROKEN_CLOSE_UNCONDITIONALLY  nothing_left  A coordinator closes a route although its hold has timed out.
 *   BROKEN_OPEN_BEFORE_CLOSE      one_is_open   The new broker opens while the hold can still time out.
 *
 * Known limits:
 *   LIMIT_UNREADABLE_METADATA  nothing_left  A relay with the old configuration can publish, but cannot read the route.
 */

#ifndef MESSAGES
#define MESSAGES 2
#endif
#ifndef SWITCHES
#define SWITCHES 2
#endif

#define OLD_CONFIGURATION 1
#define ONLY(message)   (1 << (message))
#define BEFORE(message) (ONLY(message) - 1)
#define ACCEPTS(broker) (phase[broker] == open || phase[broker] == announced)
#define HAS_EXPIRED(kind) (lease[0] != kind && lease[1] != kind)
#ifdef BROKEN_NO_PLAN
#define MAY_ANNOUNCE(broker) true
#else
#define MAY_ANNOUNCE(broker) (plan[broker] == ready || (plan[broker] == waiting && HAS_EXPIRED(extended_lease)))
#endif

mtype = { open, announced, holding, closed, none, extended_lease, long_lease, short_lease, waiting, ready };

/* The outbox: the rows from this position on are unsent */
byte first_unsent;

/* The brokers. A set of messages is a bit mask. A relay stores a message only after its predecessors. */
mtype phase[2];
mtype plan[2] = none;
byte epoch[2];
byte pending[2];

/* The group's inbox */
byte applied;

/* What each relay may rely on without reading the route again */
mtype lease[2] = none;

/* Whether the route still has the revision that each coordinator has seen */
bool is_unchanged[2];

hidden byte in_order, one_is_open, nothing_left;

inline write_route(broker, new_phase) {
    phase[broker] = new_phase;
    is_unchanged[0] = false;
    is_unchanged[1] = false;
    one_is_open = !(ACCEPTS(0) && ACCEPTS(1));
    assert(one_is_open)
}

inline check_nothing_left(broker) {
    nothing_left = phase[broker] != closed || (BEFORE(first_unsent) & ~applied & ~pending[1 - broker]) == 0;
    assert(nothing_left)
}

proctype relay(bit me) {
    byte message, seen_epoch;
    bit broker;

    do
    :: atomic {
           first_unsent < MESSAGES ->
           if
           :: broker = 0
           :: me != OLD_CONFIGURATION -> broker = 1
           fi;
           /* The view of the route may be older than the claim */
           if
           :: phase[broker] == open -> lease[me] = (plan[broker] == none -> extended_lease : long_lease)
           :: phase[broker] == announced -> lease[me] = short_lease
           :: else -> lease[me] = none
           fi;
           seen_epoch = epoch[broker]
       }
       message = first_unsent;

       if
#ifdef BROKEN_NO_CHECK_BEFORE_SEND
       :: message < MESSAGES ->
#else
       :: message < MESSAGES && lease[me] != none ->
#endif
           pending[broker] = pending[broker] | ONLY(message);
           if
           :: skip  /* the send is in doubt, or the relay crashes */
#ifdef BROKEN_NO_CHECK_AFTER_SEND
           :: true ->
#else
#ifdef LIMIT_UNREADABLE_METADATA
           :: me == OLD_CONFIGURATION || lease[me] != none ->
#else
           :: lease[me] != none || (ACCEPTS(broker) && epoch[broker] == seen_epoch) ->
#endif
#endif
               atomic {
                   first_unsent = (first_unsent > message -> first_unsent : message + 1);
                   check_nothing_left(broker)
               }
           fi
       :: else
       fi;
       d_step { lease[me] = none; message = 0; seen_epoch = 0; broker = 0 }
    :: first_unsent == MESSAGES -> break
    od
}

/* Each coordinator moves the topic away from its own `previous_broker`. */
proctype coordinator(bit me) {
    bit from;

end:
    do
    :: atomic { phase[0] != closed && epoch[0] < SWITCHES -> from = 0; is_unchanged[me] = true } goto advance
    :: atomic { phase[1] != closed && epoch[1] < SWITCHES -> from = 1; is_unchanged[me] = true } goto advance
    :: atomic { phase[0] == closed && epoch[1] < epoch[0] -> epoch[1] = epoch[0]; write_route(1, open) }
    :: atomic { phase[1] == closed && epoch[0] < epoch[1] -> epoch[0] = epoch[1]; write_route(0, open) }
    od;

advance:
    if
    :: atomic {  /* a plan is made, times out, or is erased by an older version */
           is_unchanged[me] && phase[from] == open ->
           plan[from] = (plan[from] == none -> waiting : none);
           write_route(from, open)
       }
    :: atomic {
           is_unchanged[me] && phase[from] == open && MAY_ANNOUNCE(from) ->
           plan[from] = ready;
           write_route(from, announced)
       }
    :: atomic { is_unchanged[me] && phase[from] != open -> write_route(from, open) }  /* a timeout */
#ifdef BROKEN_NO_ANNOUNCEMENT
    :: atomic { is_unchanged[me] && phase[from] == announced -> write_route(from, holding) }
#else
    :: atomic { is_unchanged[me] && phase[from] == announced && HAS_EXPIRED(long_lease) -> write_route(from, holding) }
#endif
#ifdef BROKEN_DRAIN_AT_ONCE
    :: is_unchanged[me] && phase[from] == holding ->
#else
    :: is_unchanged[me] && phase[from] == holding && HAS_EXPIRED(short_lease) ->
#endif
#ifndef BROKEN_NO_DRAIN
       (pending[from] & ~applied) == 0;
#endif
#ifdef BROKEN_OPEN_BEFORE_CLOSE
       atomic { write_route(1 - from, open) }
#else
       atomic {
           if
#ifdef BROKEN_CLOSE_UNCONDITIONALLY
           :: phase[from] != closed ->
#else
           :: is_unchanged[me] ->
#endif
               epoch[from]++;
               plan[from] = none;
               write_route(from, closed);
               check_nothing_left(from)
           :: else
           fi
       }
#endif
    :: !is_unchanged[me]
    fi;
    d_step { from = 0; is_unchanged[me] = false }
    goto end
}

/* Workers consume from both brokers, each in its own order. Leases expire here too. */
proctype environment() {
    byte message;
    bit broker;

end:
    do
    :: atomic {
           if
           :: pending[0] != 0 -> broker = 0
           :: pending[1] != 0 -> broker = 1
           fi;
           do
           :: (pending[broker] & ONLY(message)) == 0 -> message++
           :: else -> break
           od;
           in_order = (applied & BEFORE(message)) == BEFORE(message);
           assert(in_order);
           applied = applied | ONLY(message);
           pending[broker] = pending[broker] & ~ONLY(message);
           message = 0;
           broker = 0
       }
    :: atomic { lease[0] != none -> lease[0] = none }
    :: atomic { lease[1] != none -> lease[1] = none }
    od
}

init {
    atomic {
        phase[0] = open;
        phase[1] = closed;
        run relay(0);
        run relay(OLD_CONFIGURATION);
        run coordinator(0);
        run coordinator(1);
        run environment()
    }
}
