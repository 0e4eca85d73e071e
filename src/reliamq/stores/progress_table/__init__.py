"""The store of `reliamq_history_progress`. No other package has SQL for this table, or knows the names of its rows.

`state` is JSON, whose field names are part of the storage format. `checked_at` is the time of the last write.

| Module | `name` | `state` |
| --- | --- | --- |
| `reconciliation` | `reconciliation/progress` | how far continuous reconciliation has come |
| | `reconciliation/details` | its counts by group, the losses that it has seen, and the unavailable services |
| | `reconciliation/status` | its result; an incomplete round does not renew `checked_at` |
| | `reconciliation/topic/TOPIC` | when it has observed each group and handler |
| `notices` | `notice/repeats/derives-ids` | that the application derives the ids of follow-up messages |
| | `notice/repeats/DIGEST` | a reason why the follow-up messages of a group may repeat |
| `deployment` | `deployment/revision` | a counter, which each write of the following rows locks |
| | `deployment/topic/TOPIC` | the options, brokers and groups of a topic |
| | `deployment/lineups` | the groups and sagas of each application's latest version |
| `relays` | `relay/ID` | the brokers and the `outbox.keep` of a relay with the production profile |

Every module except `deployment_state` loads SQLAlchemy.
"""
