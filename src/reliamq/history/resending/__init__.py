"""Sends messages again, in a repair, a replay or a backfill, without repeating what a group has settled.

1. A source has the messages in order: the sent rows of an outbox, or a copy of a topic in the spool.
2. `planner` collects the facts about each message, from which a function in `policies` chooses. A repair needs neither,
   because it sends exactly what reconciliation has found missing.
3. The spool holds the positions of the chosen messages, while the operator confirms the plan.
4. `resender` loads them from the source, and passes them to `reliamq.runtime.ordered_sender`.

A replay of dead letters and a rename already have their messages in memory, and call the ordered sender directly.
"""
