"""Audits the bucket's lifecycle rules, because a rule that expires a body too early loses its message.

obstore cannot read lifecycle rules. Those of S3 are read with botocore, if it is installed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from math import ceil, inf
from typing import Any

from reliamq.claim_check.clients import endpoint_of
from reliamq.claim_check.references import topic_folder
from reliamq.claim_check.store import CHECK_SECONDS, Directory, create_store
from reliamq.settings import ObjectStoreSettings, Settings
from reliamq.spi import Finding, Severity, StoreUnavailable
from reliamq.topics import Topic

__all__ = ["audit_lifecycle"]

DAY = timedelta(days=1)
ARCHIVE_CLASSES = ("GLACIER", "DEEP_ARCHIVE")
"""The storage classes whose objects cannot be read until they are restored."""
SETTING = "lifecycle"


class _Unreadable(Exception):
    """The lifecycle rules cannot be read. The text says why."""


@dataclass(frozen=True, slots=True)
class _Rule:
    """An enabled lifecycle rule that can apply to reliamq's objects.

    Attributes:
        name: The id of the rule.
        prefix: The prefix of the keys that it applies to.
        days: The age at which it deletes or archives an object. It is 0 for a rule with a fixed date.
    """

    name: str
    prefix: str
    days: float


async def audit_lifecycle(settings: Settings, topics: Sequence[Topic[Any]]) -> Sequence[Finding]:
    """Compare the lifecycle rules of the store with how long the bodies of these topics are needed.

    Raises:
        ConfigurationError: The bucket does not exist, or access is denied.
    """
    store = create_store(settings.object_store)
    horizon = settings.worker.replay_horizon
    days = max(_days(topic.retention + horizon) for topic in topics)

    try:
        await store.check()
        if isinstance(store, Directory):
            raise _Unreadable("a directory has no lifecycle rules")
        if not store.url.startswith("s3://"):
            raise _Unreadable("reliamq reads only the rules of S3")

        bucket, _, prefix = store.url.removeprefix("s3://").partition("/")
        rules = await asyncio.to_thread(_read_rules, bucket, settings.object_store)
    except (_Unreadable, StoreUnavailable) as error:
        reason = error.detail if isinstance(error, StoreUnavailable) else error
        why = "A message is lost if its body is deleted before every group has handled it."
        fix = f"Check manually that nothing deletes objects that are less than {days} days old."
        subject = f"object store {store.url}"
        problem = f"its lifecycle rules could not be checked ({reason})"
        return [
            Finding(
                Severity.UNSEEN,
                subject,
                SETTING,
                f"not readable ({reason})",
                _required(days),
                why,
                fix,
                problem=problem,
            )
        ]

    findings = [_audit_topic(topic, rules, bucket, prefix, horizon) for topic in topics]
    return [finding for finding in findings if finding is not None]


def _audit_topic(
    topic: Topic[Any], rules: Iterable[_Rule], bucket: str, store_prefix: str, horizon: timedelta
) -> Finding | None:
    prefix = f"{store_prefix}/{topic_folder(topic.name)}/".removeprefix("/")
    subject = f"object store s3://{bucket}/{prefix}"
    days = _days(topic.retention + horizon)

    applicable = [rule for rule in rules if prefix.startswith(rule.prefix) or rule.prefix.startswith(prefix)]
    first = min(applicable, key=lambda rule: rule.days, default=None)
    if first is None:
        why = "reliamq deletes no objects, so the bucket grows without limit."
        fix = f"Add a lifecycle rule that expires the prefix '{prefix}' after {days} days or more."
        problem = "its objects never expire"
        return Finding(Severity.NOTE, subject, SETTING, "without expiry", _required(days), why, fix, problem=problem)
    if first.days >= days:
        return None

    if first.days < max(1, _days(topic.retention)):
        severity = Severity.LOSES
        why = f"Topic '{topic.name}' retains messages whose bodies are gone."
    else:
        severity = Severity.RISKS
        why = "A dead letter may lose its body before worker.replay_horizon has passed."

    found = f"removal after {first.days:g} days" if first.days else "removal on a fixed date"
    fix = f"Change the lifecycle rule '{first.name}' to {days} days or more."
    problem = f"a lifecycle rule sets {found}, but objects are needed for {days} days"
    return Finding(severity, subject, SETTING, found, _required(days), why, fix, problem=problem)


def _days(duration: timedelta) -> int:
    return max(1, ceil(duration / DAY))


def _required(days: int) -> str:
    return f"expiry after at least {days} days"


def _read_rules(bucket: str, settings: ObjectStoreSettings) -> Sequence[_Rule]:
    """Return the rules of an S3 bucket. This blocks. Raises _Unreadable."""
    try:
        from botocore.config import Config
        from botocore.exceptions import BotoCoreError, ClientError
        from botocore.session import Session
    except ModuleNotFoundError:
        raise _Unreadable("that needs botocore; run: pip install botocore") from None

    options = {name.removeprefix("aws_"): str(value) for name, value in settings.options.items()}
    config = Config(connect_timeout=CHECK_SECONDS, read_timeout=CHECK_SECONDS, retries={"total_max_attempts": 2})

    try:
        client = Session().create_client(
            "s3",
            endpoint_url=endpoint_of(settings),
            region_name=options.get("region"),
            aws_access_key_id=options.get("access_key_id"),
            aws_secret_access_key=options.get("secret_access_key"),
            aws_session_token=options.get("session_token"),
            config=config,
        )
        try:
            response = client.get_bucket_lifecycle_configuration(Bucket=bucket)
        finally:
            client.close()
    except ClientError as error:
        code = error.response.get("Error", {}).get("Code")
        if code == "NoSuchLifecycleConfiguration":
            return []
        raise _Unreadable(f"{code}; it needs the permission s3:GetLifecycleConfiguration") from error
    except (BotoCoreError, ValueError) as error:
        raise _Unreadable(f"botocore raised {type(error).__name__}") from error

    return [rule for found in response.get("Rules", ()) if (rule := _parse_rule(found)) is not None]


def _parse_rule(rule: Mapping[str, Any]) -> _Rule | None:
    """Return a rule from S3's response, or None if it removes none of reliamq's objects, which have no tags."""
    conditions = rule.get("Filter", {})
    conditions = conditions.get("And", conditions)
    if rule.get("Status") != "Enabled" or conditions.get("Tag") or conditions.get("Tags"):
        return None

    archiving = [step for step in rule.get("Transitions", ()) if step.get("StorageClass") in ARCHIVE_CLASSES]
    days = min(0 if "Date" in step else step.get("Days", inf) for step in (rule.get("Expiration", {}), *archiving))
    if days == inf:
        return None
    return _Rule(rule.get("ID", ""), conditions.get("Prefix") or rule.get("Prefix") or "", days)
