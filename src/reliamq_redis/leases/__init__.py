"""Leases for effects outside a database, and distributed locks. Every change is one atomic script call."""
