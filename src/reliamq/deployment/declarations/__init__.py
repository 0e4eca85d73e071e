"""Compares what the running processes declare, through their registrations."""
