"""Supervises the processes of the long-running commands, and serves their probes, metrics and dashboard."""
