"""Selects the parts of `make test-full` that a change affects, and remembers what has passed."""
