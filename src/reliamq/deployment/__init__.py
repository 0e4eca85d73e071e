"""Changes to a running system: a broker migration, more partitions, and renamed topics, groups and sagas.

A process knows only its own declarations. This package adds what was deployed before, and what else is deployed now:

- `memory` records the application's own past in its database.
- `registry` shares the present of all services through the broker.
- `migration` moves topics to another broker, or to more partitions, without losing or reordering a message.
"""
