"""Management commands for `manage.py`."""
