"""Detects that a broker or the database went back in time, even if no process was running when it happened (S5).

A server that was restored from a backup is internally consistent, so the evidence has to be kept elsewhere. Workers
store an increasing number for each consumer group, the checkpoint, in three steps: they *reserve* it in the
application's database, write it to the broker, and *confirm* it in the database. At whichever step a worker stops,

    confirmed <= the broker's checkpoint <= reserved.

A broker whose checkpoint is below the confirmed one has lost data, and so has a database whose reserved checkpoint is
below the broker's. Reserved checkpoints are odd. A worker without a database writes even ones, which say nothing about
any database. Relays do the same for their outbox, which takes the place of a group.

A checkpoint is the time in Unix milliseconds, unless a clock has stepped. Detection depends only on their order.
"""

from reliamq.durability.checkpoints.monitor import CheckpointMonitor as CheckpointMonitor
