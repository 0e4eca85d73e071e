"""Turns recorded results into docs/chaos.md."""
