"""Asks servers about themselves and their replicas, and turns the answers into the values that the rules judge."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from reliamq_redis.audit.questions import Questions
from reliamq_redis.audit.rules import ALL_THERE, WAITED_FOR
from reliamq_redis.settings import RedisSettings
from reliamq_redis.wire.servers import Address

__all__ = ["Copies", "Server", "ask_server", "copies_of", "name_of", "states_of", "values_for_failover"]

SETTINGS = ("appendfsync", "no-appendfsync-on-rewrite", "min-replicas-to-write", "min-replicas-max-lag")
"""Asked one by one: before Redis 7 `CONFIG GET` takes one name, and all settings together would show passwords."""
SILENT_SECONDS = 10
"""A replica that was not heard of for so long is as good as away (Redis' own `min-replicas-max-lag`).  After a
restart of the primary, a replica that is there connects to it in less time.
"""


@dataclass(frozen=True, slots=True)
class Server:
    """What one server says about itself.

    info, config: its answers to `INFO` and `CONFIG GET`, without the values that it does not tell.
    waits: which of the commands `WAIT` and `WAITAOF` it knows; None: it does not tell.
    """

    address: Address
    info: Mapping[str, Any]
    config: Mapping[str, str]
    waits: frozenset[str] | None

    @property
    def waits_for_disk(self) -> bool:
        """True if the server knows `WAITAOF`, with which a confirmation can wait until messages are on disks."""
        # Redis has it since 7.2, and Valkey says that it is 7.2
        return "WAITAOF" in self.waits if self.waits is not None else self._version >= (7, 2)

    @property
    def _version(self) -> tuple[int, ...]:
        return tuple(map(int, re.findall(r"\d+", str(self.info.get("redis_version", "")))))

    @property
    def keeps_nothing(self) -> bool:
        """True if the server writes no append-only file, or never makes sure that the file is on the disk."""
        return self.info.get("aof_enabled") == 0 or self.config.get("appendfsync") == "no"

    def values(self) -> dict[str, object]:
        """Return the values that the rules judge, by name.  A value that the server does not tell is None."""
        info, fsync = self.info, self.config.get("appendfsync")
        # With everysec Valkey and Redis 7.4 answer WAITAOF before the disk has anything
        answers_early = "valkey_version" in info or (7, 4) <= self._version < (8,)
        waited_for = WAITED_FOR if self.waits_for_disk and (fsync != "everysec" or not answers_early) else ""
        primary = f"{info.get('master_host')}:{info.get('master_port')}"
        rewrite = self.config.get("no-appendfsync-on-rewrite")
        return {
            **info,
            "role": {"master": "primary", "slave": f"replica of {primary}"}.get(info.get("role", "")),
            "appendonly": {0: "no", 1: "yes"}.get(info.get("aof_enabled", -1)),
            "appendfsync": f"{fsync}{waited_for}" if fsync == "everysec" else fsync,
            "no-appendfsync-on-rewrite": f"{rewrite}{waited_for}" if rewrite == "yes" else rewrite,
            "maxmemory-policy": info.get("maxmemory_policy"),
            "WAIT": None if self.waits is None else f"{'' if 'WAIT' in self.waits else 'not '}known to the server",
        }


async def ask_server(questions: Questions, address: Address) -> Server:
    """Ask one server about itself.  Raises redis-py's errors."""
    info = await questions.of_server(address, "INFO")
    # In one word, because redis-py cannot read the answer about a command that the server does not know
    names = ("WAIT", "WAITAOF")
    known = await questions.of_server(address, "COMMAND INFO", *names)
    waits = None if known is None else frozenset(name for name, one in zip(names, known, strict=True) if one)
    config = dict[str, str]()
    for setting in SETTINGS:
        config |= await questions.of_server(address, "CONFIG GET", setting) or {}
    return Server(address, info or {}, config, waits)


def name_of(address: Address) -> str:
    """Return the address as `host:port`."""
    return f"{address[0]}:{address[1]}"


# --- a primary with its replicas --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Copies:
    """The replicas of one primary.

    states: the state of each replica, by `host:port`; `online` if it can confirm messages.
    is_new: the primary was just started, and may not know its replicas yet.
    """

    states: Mapping[str, str]
    is_new: bool = False

    @property
    def count(self) -> int:
        """The number of replicas that can confirm messages."""
        return sum(state == "online" for state in self.states.values())

    @property
    def may_come(self) -> bool:
        """True if more replicas may soon be able to confirm messages without anybody's help."""
        return self.is_new or any(not state.startswith("online") for state in self.states.values())

    def __str__(self) -> str:
        told = ", ".join(f"{name} is {state}" for name, state in sorted(self.states.items()))
        return f"{self.count} ({told or 'there is none'})"


def states_of(primary: Server, known: Collection[Address]) -> dict[Address, str]:
    """Return the state of each replica, as its primary tells it.
    known: all replicas that the Sentinels or the Cluster know.  A replica that the primary does not name is `away`.
    """
    told = [value for field, value in primary.info.items() if re.fullmatch(r"slave\d+", field)]
    states = {(str(one["ip"]), int(one["port"])): _state(one) for one in told}
    # If the primary has as many, they are the same, perhaps under other addresses
    return states if len(states) >= len(known) else {**dict.fromkeys(known, "away"), **states}


def _state(told: Mapping[str, Any]) -> str:
    silent = int(told.get("lag", 0))
    return f"silent for {silent} s" if told["state"] == "online" and silent > SILENT_SECONDS else str(told["state"])


def copies_of(primary: Server, states: Mapping[Address, str], seen: Mapping[Address, Server]) -> Copies:
    """Return the replicas of a primary.  states: what it tells of each.  seen: what the replicas tell of themselves."""

    def state_of(address: Address) -> str:
        keeps_nothing = primary.waits_for_disk and address in seen and seen[address].keeps_nothing
        online = states[address] == "online"
        return "online, without keeping it on its disk" if online and keeps_nothing else states[address]

    is_new = primary.info.get("uptime_in_seconds", SILENT_SECONDS) < SILENT_SECONDS
    return Copies({name_of(address): state_of(address) for address in states}, is_new)


def values_for_failover(primary: Server, copies: Copies, settings: RedisSettings, waited: int) -> dict[str, object]:
    """Return the values that decide what a failover forgets.  waited: how many replicas a confirmation waits for."""
    least, there = primary.config.get("min-replicas-to-write"), len(copies.states)
    if primary.config.get("min-replicas-max-lag") == "0":
        least = "0"  # this turns the setting off (redis.conf)
    return {
        "replicas online": copies,
        "failover": ALL_THERE if waited >= there else f"a confirmation waits for {waited} of {there} replicas",
        "min-replicas-to-write": least if there else settings.replicas,  # else it would refuse everything
    }
