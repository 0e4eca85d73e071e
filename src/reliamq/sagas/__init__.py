"""Sagas: long-running processes with typed state, driven by the messages of several topics.

`decision` computes what a message changes, without I/O. `storage` locks the instance and writes those changes in the
handler's transaction, so they commit with the inbox row (G1). Importing this package does not load SQLAlchemy.
"""

from reliamq.sagas.context import SagaContext as SagaContext
from reliamq.sagas.saga import Saga as Saga, SagaInstance as SagaInstance
