"""Simulates an operator who changes two running services at random, and then follows reliamq's advice.

The applications, their SQLite databases and the commands are real. The brokers are in memory, and time is virtual.
`simulation.py` has the course of a run, `actions.py` what the operator does, and `checker.py` what must hold.
"""
