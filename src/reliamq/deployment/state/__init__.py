"""Remembers the brokers, topics, groups and sagas of an application in its database, and reports what a deploy left.

- `records` and `storage` define and store the deployment state, and `changes` computes its updates.
- `recorder` keeps it current, and declares the remembered groups on a new or wiped broker.
- `tags` shares the history of a group with other services, through the broker.
- `checks` compares the deployment state with the application.
"""

from reliamq.deployment.state.forgetting import (
    forget_former_brokers as forget_former_brokers,
    forget_group as forget_group,
)
