"""Keeps the outbox's positions increasing although their sequence has gone back (O3, O7).

Logical replication copies rows but no sequences, and the usual `setval(…, max(position))` finds an empty outbox.
`TRUNCATE` can restart a sequence too. New rows then sort before older ones, and collide with the kept rows.
"""

from reliamq.outbox.sequence.check import SequenceCheck as SequenceCheck
