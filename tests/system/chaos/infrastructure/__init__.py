"""Simulated machines: hosts with their own network stack, disk and wall clock."""
