"""Publishing and transactions for synchronous code, such as a Flask view. All functions are thread-safe.

If the application is already open, they use it. Otherwise, an event loop in a background thread opens what they need.
"""

from reliamq.sync.calls import close, load_schemas, publish, transaction

__all__ = ["close", "load_schemas", "publish", "transaction"]
