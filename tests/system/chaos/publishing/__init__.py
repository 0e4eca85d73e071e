"""Turns recorded results into docs/about/fault-injection.md."""
