"""The second contract: a confirmed message stays stored until every consumer group has finished it.

At startup, `reliamq.brokers.verification` refuses a broker that is less durable than required (S1, S3). `audit` checks
the live settings of the broker and the database (S2). The other modules detect that a server has lost data
nevertheless (S5). Each detector keeps its reference in another place, so none can replace another:

| Detector | Detects | Compares with | Runs in |
| --- | --- | --- | --- |
| `checkpoints.monitor` | an older broker or main database | the other of the two | `worker`, `relay` |
| `checkpoints.outboxes` | an older outbox, such as a tenant's | memory, and the main database | `relay` |
| `commits` | a lost commit, however recent | memory | `worker` |
| `canaries` | an older inbox, in any service | the publisher's database | continuous reconciliation |
| `reliamq.database.schema.restores` | an unfinished restore on PostgreSQL | the expected primary keys | the stores |

The first three have their own tasks, so that they never wait behind housekeeping. They log a loss of a database through
`reporting`, and record it for `recent_losses`, which holds back saga timeouts. A lost canary withdraws the results of
reconciliation. An unfinished restore fails the operation that has noticed it.
"""
