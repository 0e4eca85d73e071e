"""Moves topics from `previous_broker` to `broker`, or to more partitions, while they are in use.

Services have no common database, so they coordinate through each broker's metadata (`reliamq.deployment.registry`). A
cutover is for a whole topic, and not for one outbox. Otherwise a service that had switched could overtake the message
to which it is responding, which another service had sent to the old broker. These are its steps:

1. Wait until the registrations show that every service and group can follow.
2. Rehearse: wait for the messages that are pending now. That sets the time limit of the hold.
3. Write the route `announced`, and wait for the publishers' long leases to expire.
4. Write `holding`, and wait for their short leases to expire.
5. List each group's pending messages, and wait for all but the non-blocking retries.
6. Write `closed` on the old broker, and then `open` on the new one. To add partitions, write `resizing` instead, add
   them, and write `open`.

A publisher has a long lease on an open route, so sending costs no request, and a short lease on an announced route, so
the hold lasts little longer than the drain. The waits use monotonic clocks, and assume only that their rates differ by
less than 5%.

A process that cannot reach the metadata stops publishing when its lease ends. The exception is a process without
`previous_broker` that lacks the permission, or whose broker answers other requests. It logs a warning and continues, so
that an application that never migrates does not depend on the metadata.
"""
