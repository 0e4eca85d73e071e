"""A Django app that is added to a copy of the example. It has failing handlers and tasks, and its own tests."""
