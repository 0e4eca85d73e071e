"""Reads the records of another service from its dashboard. `reliamq.ui.evidence` is the other end."""
