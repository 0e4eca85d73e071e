"""The transactional outbox: a message is stored in the business transaction, and a relay publishes it afterwards.

`add` only writes to the caller's session and never contacts the broker (O1). The relay deletes a row after the broker
has confirmed its message (O2), or retains the row for a while so that it can be replayed (O7). Point Alembic at
`reliamq.metadata`, because `outbox.metadata` lacks the tables of the idempotency stores.
"""

from reliamq.outbox.add import add as add, add_all as add_all, cancel as cancel
from reliamq.outbox.insert import (
    cancel_inserted as cancel_inserted,
    cancel_inserted_async as cancel_inserted_async,
    insert as insert,
    insert_async as insert_async,
)
from reliamq.outbox.table import (
    OutboxMessage as OutboxMessage,
    SentMessage as SentMessage,
    create_tables as create_tables,
    create_tables_async as create_tables_async,
    metadata as metadata,
)
from reliamq.outbox.wakeup import wake_relays as wake_relays
from reliamq.outbox.wakeup.trigger import (
    create_notify_trigger as create_notify_trigger,
    create_notify_trigger_async as create_notify_trigger_async,
    drop_notify_trigger as drop_notify_trigger,
)
lazy from reliamq.outbox.relay import Relay as Relay
lazy from reliamq.outbox.store import SqlOutboxStore as SqlOutboxStore
