"""Moves topics from `previous_broker` to `broker`, or to more partitions, while they are in use.

Services have no common database, so they coordinate through each broker's metadata (`reliamq.deployment.registry`). A
cutover is for a whole topic, and not for one outbox. Otherwise a service that had switched could overtake the message
to which it is responding, which another service had sent to the old broker. These are its steps:

1. Wait until the registrations show that every service and group can follow.
2. Rehearse: wait for the messages that are pending now. That sets the time limit of the hold.
3. Write a plan into the open route, and wait for the publishers' extended leases to expire. Rehearse again.
4. Write the route `announced`, and wait for their long leases to expire.
5. Write `holding`, and wait for their short leases to expire.
6. List each group's pending messages, and wait for all but the non-blocking retries.
7. Write `closed` on the old broker, and then `open` on the new one. To add partitions, write `resizing` instead, add
   them, and write `open`.

A publisher has an extended lease on an open route, so sending does not wait for slow metadata. It has a long lease on a
route with a plan, and a short lease on an announced route, so the hold lasts little longer than the drain. Each write
is a compare-and-set, so no read after step 3 has granted an extended lease if step 4 succeeds. The waits need no answer
from a publisher. They use monotonic clocks, and assume only that their rates differ by less than 5%.

Versions 0.3 and 0.4 have no extended leases, and skip step 3. So a lease is not extended while such a process is
registered for the topic. Against one that starts later, or a command, which never registers, there are two defenses:
every worker and relay cancels its announcement, and a publisher tries a read before it uses an extended lease.

A process that cannot reach the metadata stops publishing when its lease ends. The exception is a process without
`previous_broker` that lacks the permission, or whose broker answers other requests. It logs a warning and continues, so
that an application that never migrates does not depend on the metadata.
"""
