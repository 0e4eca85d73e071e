"""Holds the commands for `manage.py`."""
