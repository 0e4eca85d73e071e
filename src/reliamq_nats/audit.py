"""The rules that JetStream's streams and servers must keep, and how their values are read."""

import asyncio
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from http.client import HTTPException
from typing import Any
from urllib.request import ProxyHandler, build_opener

from reliamq.logkit.publisher import RESERVE_BYTES
from reliamq.parts.rules import Audit, Rule
from reliamq.spi import Durability, Finding, Severity
from reliamq_nats.settings import NatsSettings

REPLICATED, RISKS, ANEW = Durability.REPLICATED, Severity.RISKS, "Let the groups catch up, and delete the stream."
EDIT, SYNC = "nats stream edit", "Set 'sync_interval: always' in the server's jetstream block."
LIMITS = ("max_age", "max_bytes", "max_msgs", "max_msgs_per_subject")
ONLY_COPY_UNFLUSHED = "false with one replica"
UNFLUSHED = "A power cut loses the messages confirmed since the last flush, by default up to two minutes"
RULES = (
    Rule("existence", "declared", "Messages are rejected.", "Start the application once.", RISKS),
    Rule("replicas", 3, "The messages are lost with a disk.", f"{EDIT} --replicas 3", needed_for=REPLICATED),
    Rule("replicas behind", "0", "One more fault stops the stream.", "Start every server.", RISKS, passing=True),
    Rule("storage", "file", "A restart empties the stream.", ANEW),
    Rule("persist_mode", "default", "Messages are confirmed before they are written.", ANEW),
    Rule("retention", "limits", "The server removes messages that no group has finished.", ANEW),
    Rule("limits that drop messages", "none", "They drop unfinished messages, too.", f"{EDIT}, and remove {{found}}."),
    Rule("sync_always", lambda value: value != ONLY_COPY_UNFLUSHED, f"{UNFLUSHED}.", SYNC, required="true"),
    Rule("sync_always", "true", f"{UNFLUSHED}, if it hits several servers, or one while another is down.", SYNC, RISKS),
)
OWNER, KEEP_UP = "Ask the stream's owner to change it.", "Keep the workers running, and watch 'reliamq status'."
UNREAD = "The server removes messages that no group has finished."
NO_ROOM = "A larger message fits into no dead letter or long retry.", "If one holds up a group, raise max_payload."
FOREIGN_RULES = (
    Rule("existence", "present", "Nothing can be read or published.", "Let its owner make it.", RISKS),
    Rule("storage", "file", "A restart empties the stream, and its sequence numbers may come twice.", OWNER, RISKS),
    Rule("persist_mode", "default", "Messages are confirmed before they are written.", OWNER, RISKS),
    Rule("retention", "limits", "Only the stream's own consumers get its messages.", "Only publish to it.", RISKS),
    *(Rule(name, "unlimited", UNREAD, KEEP_UP, RISKS) for name in LIMITS),
    *(Rule(name, "false", UNREAD, KEEP_UP, RISKS) for name in ("allow_rollup_hdrs", "allow_msg_ttl")),
    Rule("max_consumers", "unlimited", "Each group and each status takes a consumer from its owner.", OWNER, RISKS),
)

STABLE_CREATION = Rule(
    "server version",
    "2.15 or newer",
    "An older server may change the time at which a stream was made.  Groups then read it again from its start.",
    "Upgrade NATS, or keep worker.processed_window longer than the stream keeps messages.",
    Severity.RISKS,
)


def values_of(info: Mapping[str, Any]) -> Mapping[str, object]:
    """Return the values that the rules judge, from what JetStream says about a stream."""
    if (config := info.get("config")) is None:
        return {"existence": "missing"}
    harmless = {"max_msgs_per_subject"} if config["name"] == "reliamq-notes" else set()
    harmless |= {"max_msgs", "max_bytes"} if config["discard"] == "new" else set()
    limits = sorted(set(LIMITS) - harmless)
    return {
        **config,
        "replicas": config["num_replicas"],
        "replicas behind": sum(one.get("offline", False) for one in info.get("cluster", {}).get("replicas", ())),
        "limits that drop messages": ", ".join(name for name in limits if config.get(name, 0) > 0) or "none",
    }


def limits_of(stream: str, info: Mapping[str, Any], max_payload: int, version: tuple[int, int]) -> Sequence[Finding]:
    """Return what cannot be promised on the stream of another program, from what JetStream says about it (C13)."""
    config, audit = info.get("config", {"existence": "missing"}), Audit(REPLICATED)
    harmless = {"max_msgs", "max_bytes"} if config.get("discard") == "new" else set()
    harmless |= {"max_msgs_per_subject"} if config.get("discard_new_per_subject") else set()
    values = {name: value for name, value in config.items() if name not in harmless and value not in (0, -1)}
    if "max_age" in values:
        values["max_age"] = f"{values['max_age'] / 10**9:.10g} s"
    audit.check(FOREIGN_RULES, {f"stream {stream}": values})
    if version < (2, 15):  # nats-io/nats-server#8470
        audit.say(STABLE_CREATION, f"stream {stream}", "{}.{}".format(*version))
    room = max_payload - RESERVE_BYTES
    if info and values.get("max_msg_size", max_payload) > room:
        found = str(values.get("max_msg_size", "unlimited"))
        audit.say(Rule("max_msg_size", f"at most {room}", *NO_ROOM, Severity.NOTE), f"stream {stream}", found)
    return [replace(finding, promise="C13") for finding in audit.findings]


async def servers_of(
    settings: NatsSettings, streams: Iterable[Mapping[str, object]]
) -> dict[str, Mapping[str, object]]:
    """Return whether each server flushes every message to its disk, which only its monitoring port tells.

    Args:
        settings: Name the servers and their monitoring port.
        streams: The values of the audited streams. A stream that does not exist yet counts as configured.
    """
    has_one_replica = any((stream.get("replicas") or settings.replicas) == 1 for stream in streams)

    servers: dict[str, Mapping[str, object]] = {}
    for host in sorted({server.rpartition(":")[0] for server in settings.servers}):
        syncs = await asyncio.to_thread(_syncs, host, settings.monitoring_port)
        servers[f"server {host}"] = {
            "sync_always": ONLY_COPY_UNFLUSHED if syncs is False and has_one_replica else syncs
        }

    return servers


def _syncs(host: str, port: int | None) -> bool | Exception:
    if port is None:
        return LookupError("Set 'monitoring_port' to the servers' http_port, such as 8222.")
    try:
        with build_opener(ProxyHandler({})).open(f"http://{host}:{port}/varz", timeout=2) as page:
            return bool(json.load(page)["jetstream"]["config"].get("sync_always"))
    except (OSError, HTTPException, ValueError, KeyError) as error:
        return LookupError(f"Let port {port} answer /varz ({error!r}).")
