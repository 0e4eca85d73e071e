"""The group catalog: which consumer groups are known, which are the application's own or removed, and since when.

Six records say which groups exist. They stay separate, because each survives a loss that another does not.

| Record | Says | Its store |
| --- | --- | --- |
| recorded groups | which handlers a service has had, for other services too | `stores.group_table` |
| deployment state | which groups each broker has had, even if it was wiped | `stores.progress_table.deployment` |
| observations | when a publisher saw a handler, even after its restore | `stores.progress_table.reconciliation` |
| registrations | which services run a group now | `deployment.registry.entries` |
| tags | which groups a command has deleted, for all services | `tags` |
| the broker's list | which groups collect messages now | the backend; see `observation` |

A group that a broker no longer lists is *deleted*, and is not declared on another broker. It is *retired* only if a
command has deleted it, which leaves a tag. Each service that finds the tag retires the group in its own database.
Until then, its reconciliation still expects the group.

`retirements` says what became of a retired group, and `journal` has the unfinished renames. From both, `suspensions`
decides whether a worker must wait.

`queries` has the other answers. `storage` has the changes that concern several records or databases.
"""
