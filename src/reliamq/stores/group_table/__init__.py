"""The store of `reliamq_history_group`. No other package has SQL for this table, or knows its sentinel values.

It has a `WHOLE_GROUP` row for each group, and a row for each published type that the group handles, which
includes the types of upcasts. Any process adds a new group when it opens the application. After that, only the
group's workers change its rows, all at once. When the group is retired, a `RETIREMENT` row replaces them. The
columns mean:

- `evidence`: where the handler of the type leaves evidence. In a `WHOLE_GROUP` row, it is `ELSEWHERE` if the
  application only declares the group, and otherwise `NONE`. The other rows of an `ELSEWHERE` group are obsolete.
- `evidence_seconds`: how long the handler's processed ids are retained, wherever they are, or 0 if it is
  repeatable. In a `WHOLE_GROUP` row, how long drops and replays are.
- `history_seconds`: the application's `history.keep`.
- `first_seen_at`: when the first process with this group or handler had declared it on the broker. It never
  grows. The group gets every message that is sent later. It may also have existed before, for example under an
  older version of reliamq, so the row says nothing about older messages.
- `last_seen_at`: when the row was last refreshed; see `REFRESH_SECONDS`. All current rows of a group have the same
  value. So a type whose value is less than that of the `WHOLE_GROUP` row has lost its handler, and the group may
  have skipped any message that it had not reached by then. If the `WHOLE_GROUP` row itself is old, the group has
  been removed or its workers are down. Relays also refresh an `ELSEWHERE` row.
- `changed_at`: None, or the time from which the row holds without interruption. Before it, the handler was removed
  for a while, had other evidence, or retained it for a shorter time. For a message that was sent before this time,
  the absence of evidence proves nothing.

After a restore, a worker moves `first_seen_at` and `changed_at` of transactional handlers back to the time of the
backup, because the rows of later deploys are lost together with their effects. Restoring a removed group moves
its `first_seen_at` back to where it had stopped.

Raising a retention period does not extend the records that exist. A `FORMER_WINDOW` row therefore says that the
group's records from before its `last_seen_at` may last only for its `evidence_seconds`. To an older version of
reliamq, it looks like a removed handler.
"""
