"""`make release-check`: its steps, its prerequisites and its results."""
