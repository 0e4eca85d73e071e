"""Classifies Redis errors, and translates them into message outcomes and actionable error text."""

from __future__ import annotations

import re

from redis.exceptions import (
    AuthenticationError,
    AuthorizationError,
    ConnectionError as ClientConnectionError,
    NoPermissionError,
    OutOfMemoryError,
    RedisError,
    ResponseError,
    TimeoutError as ClientTimeoutError,
)

from reliamq.parts.connecting import causes_of, why_no_connection
from reliamq.spi import NotPermitted, Rejection, RejectionReason
from reliamq_redis.settings import Deployment, RedisSettings

__all__ = [
    "CLIENT_ERRORS",
    "error_text",
    "explain_connection_error",
    "explain_error",
    "is_permanent",
    "is_permission_error",
    "is_replica_error",
    "is_slot_unavailable",
    "may_have_moved",
    "not_permitted",
    "reject_refused",
    "reject_unsent",
    "rejection_reason",
]

CLIENT_ERRORS = (RedisError, OSError, TimeoutError)
"""What redis-py and the network raise when a request fails."""

TOPOLOGY_CODES = (
    "READONLY",
    "MOVED",
    "ASK",
    "CLUSTERDOWN",
    "MASTERDOWN",
    "TRYAGAIN",
    "LOADING",
    "BUSYLOADING",
    "NOREPLICAS",  # the replicas may follow a new primary by now
    "UNBLOCKED",  # a blocked wait was aborted; the write before it may be stored
)
"""Error codes of a server that does not currently serve a key, or may not write it. The command had no effect (Redis
documentation, "Cluster specification" and "Replication").
"""
TRANSIENT_CODES = ("MISCONF", "BUSY", "UNKILLABLE", *TOPOLOGY_CODES)

WAIT_ON_REPLICA = "cannot be used with replica"
"""Part of the error that a replica returns for `WAIT` and `WAITAOF`."""
SCRIPT_ACL_ERRORS = ("The user executing the script can't", "ACL failure in script")
"""How the errors of Redis and Valkey begin when the ACL denies a command inside a script."""
SCRIPT_ERROR_PREFIX = re.compile(r"^(Error running script \(call to \w+\): )?(@user_script: ?\d+: )+-?")
"""Redis 6 prefixes the error of a command inside a script with this."""


def _strip_script_prefix(error: BaseException) -> str:
    return SCRIPT_ERROR_PREFIX.sub("", str(error))


def _error_code(error: BaseException) -> str:
    """Return the first word of a server error, such as `READONLY`. redis-py turns some codes into exception classes."""
    name = type(error).__name__.removesuffix("Error").upper()
    return _strip_script_prefix(error).partition(" ")[0] if type(error) is ResponseError else name


def is_replica_error(error: BaseException) -> bool:
    """Return whether a replica rejected a command that only a primary accepts."""
    return _error_code(error) == "READONLY" or WAIT_ON_REPLICA in str(error)


def is_slot_unavailable(error: BaseException) -> bool:
    """Return whether a Cluster is down, or is migrating the key's hash slot."""
    return _error_code(error) in ("ASK", "CLUSTERDOWN", "MASTERDOWN", "TRYAGAIN")


def may_have_moved(error: BaseException) -> bool:
    """Return whether the error suggests that another server now serves the key, as after a failover or resharding."""
    return (
        _error_code(error) in TOPOLOGY_CODES
        or is_replica_error(error)
        or isinstance(error, ClientConnectionError | ClientTimeoutError | OSError | TimeoutError)
    )


def is_permission_error(error: BaseException) -> bool:
    """Return whether the ACL denied the command."""
    return (
        isinstance(error, NoPermissionError | AuthorizationError)
        or _error_code(error) == "NOPERM"
        or (isinstance(error, ResponseError) and _strip_script_prefix(error).startswith(SCRIPT_ACL_ERRORS))
    )


def not_permitted(settings: RedisSettings, operation: str, error: BaseException) -> NotPermitted:
    """Return an error with the `ACL SETUSER` command that grants the missing permission."""
    if command := re.search(r"'([\w|]+)' command", str(error)):
        acl_rule = f"+{command[1]}"
    elif " key" in str(error):
        acl_rule = "~reliamq:*"
    else:
        acl_rule = "PERMISSION"

    remedy = f"ACL SETUSER {settings.username or 'default'} {acl_rule} (docs/brokers/redis.md lists all permissions)"
    return NotPermitted(settings.url, f"{operation}: {error_text(error)}", remedy)


def is_permanent(settings: RedisSettings, error: BaseException) -> bool:
    """Return whether retrying cannot help, as with wrong credentials or a wrong URL."""
    source = settings.credential_source
    may_be_rotating = source is not None and source.was_accepted
    return any(
        is_permission_error(cause)
        or (isinstance(cause, AuthenticationError) and not may_be_rotating)
        or _explain_mismatch(settings, cause)
        for cause in causes_of(error)
    )


def reject_unsent(settings: RedisSettings, message_id: str, summary: str, error: BaseException) -> Rejection:
    """Return the rejection of a message that was never sent. Its detail starts with `summary`."""
    reason = RejectionReason.REFUSED if is_permission_error(error) else RejectionReason.UNAVAILABLE
    detail = f"{summary}: {explain_error(settings, error)}"
    return Rejection(message_id, reason, detail, _rejection_cause(settings, summary, error))


def reject_refused(settings: RedisSettings, message_id: str, error: BaseException) -> Rejection:
    """Return the rejection of a message for which the server replied with `error`."""
    detail = f"the server rejected it: {explain_error(settings, error)}"
    return Rejection(message_id, rejection_reason(error), detail, _rejection_cause(settings, "storing it", error))


def _rejection_cause(settings: RedisSettings, operation: str, error: BaseException) -> BaseException:
    # NotPermitted tells the outbox not to park the message
    return not_permitted(settings, operation, error) if is_permission_error(error) else error


def rejection_reason(error: BaseException) -> RejectionReason:
    """Classify the server's error reply to a write."""
    code = _error_code(error)
    if isinstance(error, OutOfMemoryError) or code == "OOM":
        return RejectionReason.STORAGE_FULL
    if is_permission_error(error) or isinstance(error, AuthenticationError):
        return RejectionReason.REFUSED
    if code in TRANSIENT_CODES:
        return RejectionReason.UNAVAILABLE
    return RejectionReason.INVALID


def error_text(error: BaseException) -> str:
    """Return the error's message without the arguments of the command."""
    if isinstance(error, TimeoutError | ClientTimeoutError):
        return "the request timed out"

    # An old server echoes the arguments of an unknown command, which may include the password
    return str(error).partition(", with args beginning with")[0] or repr(error)


def explain_error(settings: RedisSettings, error: BaseException) -> str:
    """Describe an error in one sentence: what happened, why, and what to do."""
    user = settings.username or "default"
    if isinstance(error, AuthenticationError):
        if settings.password is None and settings.credential_source is not None:
            return settings.credential_source.rejection("wrong user name or password")
        if settings.password is None:
            return "the server requires authentication; write user:password@, or set 'username' and 'password'"
        return f"authentication failed for user '{user}': wrong user name or password"

    if is_permission_error(error):
        hint = "grant it with ACL SETUSER; docs/brokers/redis.md lists all required permissions"
        return f"user '{user}' lacks a permission: {error_text(error)} ({hint})"

    for cause in causes_of(error):
        if why := why_no_connection(settings, cause, "redis"):
            return why

    return _explain_mismatch(settings, error) or error_text(error)


def explain_connection_error(settings: RedisSettings, error: BaseException) -> str:
    """Like `explain_error`, for an error while connecting. Adds a hint if a TLS mismatch may be the cause."""
    if isinstance(error, TimeoutError | ClientTimeoutError):
        return "the connection timed out" + ("; if this is not a TLS port, write redis://" if settings.tls else "")
    if any(isinstance(cause, ConnectionResetError) for cause in causes_of(error)):
        return "the server reset the connection" + ("" if settings.tls else "; if this is a TLS port, write rediss://")
    return explain_error(settings, error)


def _explain_mismatch(settings: RedisSettings, error: BaseException) -> str:
    """Describe how the settings do not match the server, such as `redis://` for a Cluster. Empty for other errors."""
    text = str(error)
    if _error_code(error) == "MOVED" and settings.deployment is not Deployment.CLUSTER:
        return "the server is a Cluster node; write redis+cluster://"
    if "cluster support disabled" in text:
        return "the server is not a Cluster node; write redis:// or redis+sentinel://"
    if "unknown command 'SENTINEL'" in text:
        return "the server is not a Sentinel; write redis://"
    if "No such master" in text:
        return f"the Sentinel does not monitor a primary named '{settings.primary}'"
    if "DB index is out of range" in text:
        return f"the server has no database {settings.database}"
    if _error_code(error) == "WRONGTYPE":
        return "a key of that name exists with a different type; rename the topic, or use another 'database'"
    return ""
