"""Keeps all but two of the relays in web processes on standby, where they only announce their process's commits.

This only saves connections and statements. The leases of the buckets still decide which relay sends a row (O3), so any
number of further relays can run. Standby needs notifications, and so a direct connection to PostgreSQL.
"""

from reliamq.outbox.standby.election import run_when_elected as run_when_elected
