"""Detects that a broker went back in time, even if no process was running when it happened (S5).

A broker that was restored from a backup is consistent in itself, so the evidence has to be kept elsewhere. Workers
write a timestamp for each consumer group, the checkpoint, to the broker, and then copy it to the application's
database. A broker that returns an older checkpoint than the copy has lost data.
"""

from reliamq.checkpoints.monitor import CheckpointMonitor as CheckpointMonitor
from reliamq.checkpoints.protocols import KeepsCheckpoints as KeepsCheckpoints
