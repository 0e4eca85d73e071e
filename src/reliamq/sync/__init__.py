"""Publishing and transactions for code that is not async, such as a Flask view.  Any thread may call them.

They use the application where it is open.  Otherwise an event loop in a thread of reliamq's own opens what they need.
"""

from reliamq.sync.calls import close, publish, transaction

__all__ = ["close", "publish", "transaction"]
