"""Hooks that protect transactions from a server's behavior, such as stale plans and unreplicated commits."""
