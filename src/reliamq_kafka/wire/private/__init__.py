"""All uses of aiokafka's private API, so that an upgrade of aiokafka can be checked in one place.

Only reliamq's own client objects are changed, so an application can use aiokafka beside it. In `tests/backends/kafka`,
`test_private.py` lists each private name and fails if it is gone, and the tests in `aiokafka_defects` fail when a
workaround is no longer needed.
"""
