"""Changes to a running system: a broker migration, more partitions, and renamed topics, groups and sagas.

A process knows only its own declarations. This package adds what else is deployed now, and what was deployed before.
The subpackages, from the lowest layer up:

- `registry` is how services without a common database coordinate. In the broker's metadata, running processes renew a
  *registration* with their topics and groups, and a *route* says whether the broker accepts a topic.
- `migration` changes the routes, to move a topic to another broker or to more partitions without losing or reordering
  a message.
- `declarations` compares the registrations: the types that each group handles, and the key of each topic.
- `relays` keeps a relay with other settings from taking or deleting the rows of a production outbox.
- `state` records the application's brokers, topics, groups and sagas in its database. From that, it declares the groups
  on a new or wiped broker, and reports what a deploy has left behind, such as the backlog of a renamed group.
- `environment` refuses a process on servers that are marked with another name than its setting `environment`.

Two classes are on the publishing path even if nothing migrates. `migration.gate.Gate` obeys the routes, which another
service may change at any time. `state.relaying.RestoringPublisher` keeps a relay's rows in the outbox until a wiped
broker has its groups again.
"""
