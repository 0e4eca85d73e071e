"""An app that is added to a copy of the example.  It has handlers and tasks that go wrong, and tests that run there."""
