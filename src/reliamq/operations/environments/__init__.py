"""Marks the servers of an environment, and resets a copy of another environment's database."""
