"""Wakes idle relays when a transaction has committed messages.

    commit ─► a relay in this process, if there is one
           └► sender or forwarder ─► NOTIFY on PostgreSQL ─► listener ─► the relays of other processes

This only reduces latency. Relays also poll, and so find the messages of a commit whose notification was lost.
"""

from reliamq.outbox.wakeup.channel import is_turned_off as is_turned_off, locate as locate
from reliamq.outbox.wakeup.commits import (
    destination_of as destination_of,
    wake_relays as wake_relays,
)
from reliamq.outbox.wakeup.listener import is_listening as is_listening, listening as listening
from reliamq.outbox.wakeup.local import (
    Wakeup as Wakeup,
    register_wakeup as register_wakeup,
    was_woken as was_woken,
)
from reliamq.outbox.wakeup.sender import close_senders as close_senders
