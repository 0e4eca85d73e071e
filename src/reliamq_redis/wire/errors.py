"""Translates the errors of a Redis server into outcomes of messages, and into text that says what to do."""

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

__all__ = ["FAILURES", "explained", "is_elsewhere", "is_forbidden", "is_hopeless", "is_of_replica", "not_permitted"]
__all__ += ["not_sent", "refused", "said", "why_not_connected", "why_refused"]

FAILURES = (RedisError, OSError, TimeoutError)
"""The errors of redis-py and the network when a server, or the way to it, fails."""
ELSEWHERE = (
    *("READONLY", "MOVED", "ASK", "CLUSTERDOWN", "MASTERDOWN", "TRYAGAIN", "LOADING", "BUSYLOADING"),
    "NOREPLICAS",  # its replicas may have another primary by now
    "UNBLOCKED",  # the answer to a wait that was ended; the write before it may be stored
)
"""First words of errors by which a server says that it does not hold the data now, or may not change it.  It has done
nothing then (Redis documentation, "Cluster specification", "Replication").
"""
NO_PRIMARY = "cannot be used with replica"
"""Part of the answer of a replica to WAIT and WAITAOF."""
NOT_NOW = ("MISCONF", "BUSY", "UNKILLABLE", *ELSEWHERE)
FORBIDDEN_IN_SCRIPT = ("The user executing the script can't", "ACL failure in script")
"""First words of Redis and of Valkey when a command in a script is not permitted."""
IN_SCRIPT = re.compile(r"^(Error running script \(call to \w+\): )?(@user_script: ?\d+: )+-?")
"""Redis 6 puts this before the error of a command in a script."""


def _text(error: BaseException) -> str:
    return IN_SCRIPT.sub("", str(error))


def _word(error: BaseException) -> str:
    """Return the first word of a server's error, such as `READONLY`, which says what kind of error it is."""
    name = type(error).__name__.removesuffix("Error").upper()
    return _text(error).partition(" ")[0] if type(error) is ResponseError else name


def is_of_replica(error: BaseException) -> bool:
    """Return whether a replica gave the error, because only its primary may do what it was asked."""
    return _word(error) == "READONLY" or NO_PRIMARY in str(error)


def is_elsewhere(error: BaseException) -> bool:
    """Return whether the error means that another server may hold the data by now."""
    return (
        _word(error) in ELSEWHERE
        or is_of_replica(error)
        or isinstance(error, ClientConnectionError | ClientTimeoutError | OSError | TimeoutError)
    )


def is_forbidden(error: BaseException) -> bool:
    """Return whether the error says that the user lacks a right."""
    return (
        isinstance(error, NoPermissionError | AuthorizationError)
        or _word(error) == "NOPERM"
        or (isinstance(error, ResponseError) and _text(error).startswith(FORBIDDEN_IN_SCRIPT))
    )


def not_permitted(settings: RedisSettings, what: str, error: BaseException) -> NotPermitted:
    """Return an error that says how to grant the missing right with `ACL SETUSER`.  what: what reliamq was doing."""
    command = re.search(r"'([\w|]+)' command", str(error))
    right = f"+{command[1]}" if command else "~reliamq:*" if " key" in str(error) else "RIGHT"
    remedy = f"ACL SETUSER {settings.username or 'default'} {right} (docs/redis.md has all rights)"
    return NotPermitted(settings.url, f"{what}: {said(error)}", remedy)


def is_hopeless(settings: RedisSettings, error: BaseException) -> bool:
    """Return whether the error stays until somebody mends its cause, such as a wrong user or URL."""
    return any(
        is_forbidden(one) or isinstance(one, AuthenticationError) or _why_another_kind(settings, one)
        for one in causes_of(error)
    )


def not_sent(settings: RedisSettings, message_id: str, what: str, error: BaseException) -> Rejection:
    """Return the rejection of a message that was not sent.  what: what failed, in words.  error: the cause."""
    reason = RejectionReason.REFUSED if is_forbidden(error) else RejectionReason.UNAVAILABLE
    return Rejection(message_id, reason, f"{what}: {explained(settings, error)}", _cause(settings, what, error))


def refused(settings: RedisSettings, message_id: str, error: BaseException) -> Rejection:
    """Return the rejection of a message that the server refused to store.  error: the server's answer."""
    detail = f"the server refuses it: {explained(settings, error)}"
    return Rejection(message_id, why_refused(error), detail, _cause(settings, "storing it", error))


def _cause(settings: RedisSettings, what: str, error: BaseException) -> BaseException:
    """Return a rejection's cause: NotPermitted if a right is missing, else `error`.  what: what reliamq was doing."""
    # NotPermitted tells the outbox not to park the message
    return not_permitted(settings, what, error) if is_forbidden(error) else error


def why_refused(error: BaseException) -> RejectionReason:
    """Return why the server did not store a message.  error: the server's answer."""
    word = _word(error)
    if isinstance(error, OutOfMemoryError) or word == "OOM":
        return RejectionReason.STORAGE_FULL
    if is_forbidden(error) or isinstance(error, AuthenticationError):
        return RejectionReason.REFUSED
    if word in NOT_NOW:
        return RejectionReason.UNAVAILABLE
    return RejectionReason.INVALID


def said(error: BaseException) -> str:
    """Return the error as text, without the arguments of the command."""
    if isinstance(error, TimeoutError | ClientTimeoutError):
        return "no answer in time"
    # An old server repeats what it does not know, and that may be the password
    return str(error).partition(", with args beginning with")[0] or repr(error)


def explained(settings: RedisSettings, error: BaseException) -> str:
    """Return a server's error as one sentence: what happened, why, and what to do."""
    user = settings.username or "default"
    if isinstance(error, AuthenticationError):
        if settings.password is None:
            return "it asks for a user and a password; write user:password@, or set 'username' and 'password'"
        return f"it refuses user '{user}': wrong user name or password"
    if is_forbidden(error):
        return f"user '{user}' may not do that: {said(error)} (ACL SETUSER; docs/redis.md says what reliamq needs)"
    for cause in causes_of(error):
        if why := why_no_connection(settings, cause, "redis"):
            return why
    return _why_another_kind(settings, error) or said(error)


def why_not_connected(settings: RedisSettings, error: BaseException) -> str:
    """Return in one sentence why no connection to a server could be made, and what to do."""
    if isinstance(error, TimeoutError | ClientTimeoutError):
        return "it does not answer in time" + ("; if that is not its TLS port, write redis://" if settings.tls else "")
    if any(isinstance(cause, ConnectionResetError) for cause in causes_of(error)):
        return "it ends the connection" + ("" if settings.tls else "; if that is its TLS port, write rediss://")
    return explained(settings, error)


def _why_another_kind(settings: RedisSettings, error: BaseException) -> str:
    """Return why the settings do not fit the server, such as `redis://` for a Cluster, or else an empty text."""
    text = str(error)
    if _word(error) == "MOVED" and settings.deployment is not Deployment.CLUSTER:
        return "it is a node of a Cluster; write redis+cluster://"
    if "cluster support disabled" in text:
        return "it is no node of a Cluster; write redis:// or redis+sentinel://"
    if "unknown command 'SENTINEL'" in text:
        return "it is no Sentinel; write redis://"
    if "No such master" in text:
        return f"it watches no primary of the name '{settings.primary}'"
    if "DB index is out of range" in text:
        return f"it has no database {settings.database}"
    if _word(error) == "WRONGTYPE":
        return "a key of that name is another program's; give the topic another name, or use another 'database'"
    return ""
