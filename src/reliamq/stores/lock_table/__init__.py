"""The store of `reliamq_lock`. No other package has SQL for this table, or knows the names of its rows.

Released versions read each kind of row from this table, so the meaning of a column depends on the row:

| Module | `name` | `token` | `owner` | `until` |
| --- | --- | --- | --- | --- |
| `locks` | a user's, or `reliamq-reconciliation` | the fencing token | the holder, and its lease | the expiry |
| `pauses` | `reliamq-pause/GROUP` | 0 | the operator | the start of the pause |
| `rate_limits` | `reliamq-rate/GROUP/DIGEST` | 0 | | the end of the reserved calls |
| `checkpoints` | `reliamq-checkpoint/DIGEST` | a reserved checkpoint | | its lead on the clock |
| | `reliamq-checkpoint/DIGEST` | a confirmed checkpoint | | 0 |
| | `reliamq-checkpoint/outbox-id` | a random number | | 0 |
| | `reliamq-checkpoint/last-loss` | when a loss was noticed | | the least age of the surviving state |
| | `reliamq-checkpoint/last-broker-loss` | when a broker's loss was noticed | | 0 |
| `environment` | `reliamq-environment` | 0 | the name of the environment | when it was marked |
| | `reliamq-environment/location` | 0 | digests of the server and the address | the same |
| `location` | `reliamq-location` | 0 | the digest of the server in use | when that changed, or 0 |
| | `reliamq-sequence` | the outbox's high watermark | | 0 |

Two modules in lower layers are exceptions: `reliamq.database.schema.environment_mark` reads the environment for
producers, and `reliamq.outbox.sequence.high_watermark` keeps the last row.

All of them go through `access`. Every module except `checkpoint_state` loads SQLAlchemy.
"""
