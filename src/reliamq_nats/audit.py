"""The rules that JetStream's streams and servers must keep, and how their values are read."""

import asyncio
import json
from collections.abc import Mapping
from http.client import HTTPException
from typing import Any
from urllib.request import ProxyHandler, build_opener

from reliamq.parts.rules import Rule
from reliamq.spi import Durability, Severity
from reliamq_nats.settings import NatsSettings

REPLICATED, RISKS, ANEW = Durability.REPLICATED, Severity.RISKS, "Let the groups catch up, and delete the stream."
EDIT, SYNC = "nats stream edit", "Set 'sync_interval: always' in the server's jetstream block."
RULES = (
    Rule("existence", "declared", "Messages are rejected.", "Start the application once.", RISKS),
    Rule("replicas", 3, "The messages are lost with a disk.", f"{EDIT} --replicas 3", needed_for=REPLICATED),
    Rule("replicas behind", "0", "One more fault stops the stream.", "Start every server.", RISKS, passing=True),
    Rule("storage", "file", "A restart empties the stream.", ANEW),
    Rule("persist_mode", "default", "Messages are confirmed before they are written.", ANEW),
    Rule("retention", "limits", "The server removes messages that no group has finished.", ANEW),
    Rule("limits that drop messages", "none", "They drop unfinished messages, too.", f"{EDIT}, and remove {{found}}."),
    Rule("sync_always", "true", "A power cut loses the last two minutes, unless a replica survives it.", SYNC, RISKS),
)


def values_of(info: Mapping[str, Any]) -> Mapping[str, object]:
    """Return the values that the rules judge, from what JetStream says about a stream."""
    if (config := info.get("config")) is None:
        return {"existence": "missing"}
    harmless = {"max_msgs_per_subject"} if config["name"] == "reliamq-notes" else set()
    harmless |= {"max_msgs", "max_bytes"} if config["discard"] == "new" else set()
    limits = sorted({"max_age", "max_msgs", "max_bytes", "max_msgs_per_subject"} - harmless)
    return {
        **config,
        "replicas": config["num_replicas"],
        "replicas behind": sum(one.get("offline", False) for one in info.get("cluster", {}).get("replicas", ())),
        "limits that drop messages": ", ".join(name for name in limits if config.get(name, 0) > 0) or "none",
    }


async def servers_of(settings: NatsSettings) -> dict[str, Mapping[str, object]]:
    """Return whether each server flushes every message to its disk, which only its monitoring port tells."""
    port, hosts = settings.monitoring_port, sorted({server.rpartition(":")[0] for server in settings.servers})
    return {f"server {host}": {"sync_always": await asyncio.to_thread(_syncs, host, port)} for host in hosts}


def _syncs(host: str, port: int | None) -> bool | Exception:
    if port is None:
        return LookupError("Set 'monitoring_port' to the servers' http_port, such as 8222.")
    try:
        with build_opener(ProxyHandler({})).open(f"http://{host}:{port}/varz", timeout=2) as page:
            return bool(json.load(page)["jetstream"]["config"].get("sync_always"))
    except (OSError, HTTPException, ValueError, KeyError) as error:
        return LookupError(f"Let port {port} answer /varz ({error!r}).")
