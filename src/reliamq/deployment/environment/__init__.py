"""Refuses a process on the servers of another environment.

A *mark* is the name of an environment, in a row of the lock table or in a server's metadata. It is checked here:

| Before | Check |
| --- | --- |
| Declaring on a broker, opening the locks, a worker, a relay, an operator's change | `verifier`, in the startup steps |
| Creating tables, and using a tenant | `reliamq.stores.lock_table.environment` |
| A producer's first INSERT | `reliamq.database.schema.environment_mark` |
| Background work on a broker that was down at startup | `reliamq.brokers.first_contact` |
| Each heartbeat and each lease of a publisher | `reliamq.deployment.registry.watcher` |

`reliamq.operations.environments` sets and removes marks.
"""
