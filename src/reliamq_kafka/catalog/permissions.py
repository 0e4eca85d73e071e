"""Finds the ACLs that a user lacks.

If an ACL is missing at startup, the application exits with an error that lists the missing ACLs, as far as Kafka
reveals them, and the commands that grant them. An application that is already running keeps retrying instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from reliamq.spi import NotPermitted
from reliamq_kafka.catalog.commands import grant_command
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.acls import Operations, TopicAccess

__all__ = ["MissingAcl", "missing_acls", "missing_acls_to_use", "not_permitted"]


class MissingAcl(NamedTuple):
    """Operations on one resource for which the user is not authorized.

    Attributes:
        operations: The operations.
        resource: The resource, such as `topic 'orders'` or `cluster`.
        conjunction: " or " if any one of the operations is enough, and " and " if all are required.
    """

    operations: Sequence[str]
    resource: str
    conjunction: str = " and "


def not_permitted(settings: KafkaSettings, missing: Sequence[MissingAcl]) -> NotPermitted:
    """Return an error that lists the missing ACLs and the commands that grant them."""
    acls = "; ".join(f"{acl.conjunction.join(acl.operations)} on {acl.resource}" for acl in missing)
    grants = " && ".join(
        grant_command(settings, " --operation ".join(acl.operations), f"--{acl.resource}") for acl in missing
    )
    return NotPermitted(settings.url, acls, f"a cluster administrator can grant it with: {grants}")


def missing_acls(name: str, access: TopicAccess, *needed: str) -> list[MissingAcl]:
    """Return the ACLs that the user lacks for the `needed` operations on a topic."""
    operations = [operation for operation in needed if operation not in access.allowed]
    if "Describe" in operations:  # without it, Kafka does not report the others
        operations = ["Describe"]
    return [MissingAcl(operations, f"topic '{name}'")] if operations else []


def missing_acls_to_use(name: str, access: TopicAccess, cluster: Operations, *needed: str) -> list[MissingAcl]:
    """Return the ACLs that the user lacks for the `needed` operations on a topic, and to create it if it is missing.

    `cluster` has the user's authorized operations on the cluster.
    """
    if "Describe" not in access.allowed:  # both Write and Read imply it
        return [MissingAcl(["Write", "Read"], f"topic '{name}'", " or ")]
    if not access.exists and "Create" not in cluster:
        needed = ("Create", *needed)
    return missing_acls(name, access, *needed)
