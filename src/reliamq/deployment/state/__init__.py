"""Remembers the brokers, topics, groups and sagas of an application in its database, and reports what a deploy left.

- `changes` computes the updates of the deployment state, which `reliamq.group_catalog` stores.
- `recorder` keeps it current, and declares the remembered groups on a new or wiped broker.
- `checks` compares the deployment state with the application.
"""

from reliamq.deployment.state.forgetting import (
    forget_former_brokers as forget_former_brokers,
    forget_group as forget_group,
)
