"""Reads the configuration and replication state of servers, as the values that the rules check."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from reliamq.runtime.tasks import gather_all
from reliamq_redis.audit.inspector import Inspector
from reliamq_redis.audit.rules import COVERED_BY_WAITAOF, WAITS_FOR_ALL
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.servers import Address

__all__ = [
    "ReplicaSet",
    "ServerInfo",
    "format_address",
    "inspect_server",
    "replica_set_of",
    "replica_states",
    "values_for_failover",
]

SETTINGS = ("appendfsync", "no-appendfsync-on-rewrite", "min-replicas-to-write", "min-replicas-max-lag")
"""Read one at a time: before Redis 7, `CONFIG GET` takes one name, and a wildcard would return passwords."""
MAX_LAG_SECONDS = 10
"""A replica that is silent for longer counts as down; this is the default of `min-replicas-max-lag`. A healthy replica
also reconnects to a restarted primary within this time.
"""


@dataclass(frozen=True, slots=True)
class ServerInfo:
    """What one server reports about itself.

    Attributes:
        info: The reply to `INFO`. Empty if the command is denied.
        config: The replies to `CONFIG GET`, without the values that are unavailable.
        wait_commands: Which of `WAIT` and `WAITAOF` the server supports, or None if that is unknown.
        is_hosted: Whether `CONFIG` is disabled, as on managed services.
    """

    address: Address
    info: Mapping[str, Any]
    config: Mapping[str, str]
    wait_commands: frozenset[str] | None
    is_hosted: bool = False

    @property
    def has_waitaof(self) -> bool:
        """Whether the server supports `WAITAOF`, with which a confirmation can wait for an fsync."""
        # Redis added it in 7.2, and Valkey reports its redis_version as 7.2
        return "WAITAOF" in self.wait_commands if self.wait_commands is not None else self._version >= (7, 2)

    @property
    def _version(self) -> tuple[int, ...]:
        return tuple(map(int, re.findall(r"\d+", str(self.info.get("redis_version", "")))))

    @property
    def never_fsyncs(self) -> bool:
        """Whether the AOF is disabled or never fsynced."""
        return self.info.get("aof_enabled") == 0 or self.config.get("appendfsync") == "no"

    def values(self) -> dict[str, object]:
        """Return the values that the rules check, by name. An unavailable value is None."""
        info = self.info
        fsync = self.config.get("appendfsync")

        # With everysec, Valkey and Redis 7.4 reply to WAITAOF before the fsync
        replies_early = "valkey_version" in info or (7, 4) <= self._version < (8,)
        waited_for = COVERED_BY_WAITAOF if self.has_waitaof and (fsync != "everysec" or not replies_early) else ""

        primary = f"{info.get('master_host')}:{info.get('master_port')}"
        rewrite = self.config.get("no-appendfsync-on-rewrite")
        return {
            **info,
            "role": {"master": "primary", "slave": f"replica of {primary}"}.get(info.get("role", "")),
            "appendonly": {0: "no", 1: "yes"}.get(info.get("aof_enabled", -1)),
            "appendfsync": f"{fsync}{waited_for}" if fsync == "everysec" else fsync,
            "no-appendfsync-on-rewrite": f"{rewrite}{waited_for}" if rewrite == "yes" else rewrite,
            "maxmemory-policy": info.get("maxmemory_policy"),
            "WAIT": None
            if self.wait_commands is None
            else f"{'' if 'WAIT' in self.wait_commands else 'not '}supported",
        }


async def inspect_server(inspector: Inspector, address: Address) -> ServerInfo:
    """Query one server. Raises one of `CLIENT_ERRORS` if it is unreachable."""
    # "COMMAND INFO" as one argument bypasses redis-py's parser, which fails on the reply for an unknown command
    names = ("WAIT", "WAITAOF")
    commands = [("INFO",), ("COMMAND INFO", *names), *(("CONFIG GET", setting) for setting in SETTINGS)]
    info, reply, *values = await gather_all(inspector.query_server(address, *command) for command in commands)

    supported = (
        None if reply is None else frozenset(name for name, details in zip(names, reply, strict=True) if details)
    )
    config = {setting: value for found in filter(None, values) for setting, value in found.items()}
    is_hosted = not config and await inspector.is_disabled(address, "CONFIG GET", SETTINGS[0])
    return ServerInfo(address, info or {}, config, supported, is_hosted)


def format_address(address: Address) -> str:
    """Return the address as `host:port`."""
    return f"{address[0]}:{address[1]}"


# --- replication ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ReplicaSet:
    """The replicas of one primary.

    Attributes:
        states: The state of each replica, by `host:port`. It is `online` if the replica can acknowledge writes.
        is_new: Whether the primary has just started, so that replicas may not have connected yet.
    """

    states: Mapping[str, str]
    is_new: bool = False

    @property
    def count(self) -> int:
        """The number of replicas that can acknowledge writes."""
        return sum(state == "online" for state in self.states.values())

    @property
    def may_recover(self) -> bool:
        """Whether more replicas may come online without intervention."""
        return self.is_new or any(not state.startswith("online") for state in self.states.values())

    def __str__(self) -> str:
        details = ", ".join(f"{name} is {state}" for name, state in sorted(self.states.items()))
        return f"{self.count} ({details or 'no replicas'})"


def replica_states(primary: ServerInfo, known: Collection[Address]) -> dict[Address, str]:
    """Return the state of each replica, as reported by its primary.

    `known` has the replicas that the Sentinels or the Cluster know of. Those that the primary does not list are
    `disconnected`.
    """
    connected = [value for field, value in primary.info.items() if re.fullmatch(r"slave\d+", field)]
    states = {(str(replica["ip"]), int(replica["port"])): _state(replica) for replica in connected}

    # If the primary lists as many replicas, they are the same ones, possibly under other addresses
    return states if len(states) >= len(known) else {**dict.fromkeys(known, "disconnected"), **states}


def _state(replica: Mapping[str, Any]) -> str:
    lag = int(replica.get("lag", 0))
    return f"silent for {lag} s" if replica["state"] == "online" and lag > MAX_LAG_SECONDS else str(replica["state"])


def replica_set_of(
    primary: ServerInfo, states: Mapping[Address, str], reachable: Mapping[Address, ServerInfo]
) -> ReplicaSet:
    """Combine the `states` that a primary reports with what its `reachable` replicas report about themselves."""

    def state_of(address: Address) -> str:
        never_fsyncs = primary.has_waitaof and address in reachable and reachable[address].never_fsyncs
        online = states[address] == "online"
        return "online, but does not fsync" if online and never_fsyncs else states[address]

    is_new = primary.info.get("uptime_in_seconds", MAX_LAG_SECONDS) < MAX_LAG_SECONDS
    return ReplicaSet({format_address(address): state_of(address) for address in states}, is_new)


def values_for_failover(
    primary: ServerInfo, replicas: ReplicaSet, settings: RedisSettings, awaited: int
) -> dict[str, object]:
    """Return the values that decide what a failover can lose, if a confirmation waits for `awaited` replicas."""
    total = len(replicas.states)
    min_replicas = primary.config.get("min-replicas-to-write")
    if primary.config.get("min-replicas-max-lag") == "0":
        min_replicas = "0"  # a maximum lag of 0 disables the check (redis.conf)

    return {
        "replicas online": replicas,
        "failover": WAITS_FOR_ALL if awaited >= total else f"a confirmation waits for {awaited} of {total} replicas",
        # Without replicas the rule is skipped, because following it would block all writes
        "min-replicas-to-write": min_replicas if total else settings.replicas,
    }
