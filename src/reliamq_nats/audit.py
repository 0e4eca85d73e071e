"""The audit rules for JetStream streams and servers, and the functions that read their values."""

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

LIMITS = ("max_age", "max_bytes", "max_msgs", "max_msgs_per_subject")
ONLY_COPY_UNFLUSHED = "false with one replica"

UNFLUSHED = "A power cut loses the messages confirmed since the last flush, by default up to two minutes"
DELETES_UNREAD = "The server deletes messages that groups have not acknowledged."
CONFIRMS_EARLY = "Messages are confirmed before they are written."

RECREATE_FIX = "Let the groups catch up, and delete the stream."
SYNC_FIX = "Set 'sync_interval: always' in the server's jetstream block."
ASK_OWNER_FIX = "Ask the stream's owner to change it."
KEEP_UP_FIX = "Keep the workers running, and watch 'reliamq status'."

RULES = (
    Rule(
        "existence",
        "declared",
        "Messages are rejected.",
        "Start the application once.",
        Severity.RISKS,
        problem="it does not exist",
    ),
    Rule(
        "replicas",
        3,
        "A disk failure loses the messages.",
        "nats stream edit --replicas 3",
        needed_for=Durability.REPLICATED,
        problem="the number of replicas is {found}, but should be {required}",
    ),
    Rule(
        "replicas behind",
        "0",
        "One more fault stops the stream.",
        "Start every server.",
        Severity.RISKS,
        passing=True,
        problem="the number of offline replicas is {found}",
    ),
    Rule("storage", "file", "A restart empties the stream.", RECREATE_FIX),
    Rule("persist_mode", "default", CONFIRMS_EARLY, RECREATE_FIX),
    Rule("retention", "limits", DELETES_UNREAD, RECREATE_FIX),
    Rule(
        "limits that drop messages",
        "none",
        "They also drop unacknowledged messages.",
        "nats stream edit, and remove {found}.",
        problem="it has limits that drop messages ({found})",
    ),
    Rule(
        "sync_always",
        lambda value: value != ONLY_COPY_UNFLUSHED,
        f"{UNFLUSHED}.",
        SYNC_FIX,
        required="true",
        problem="sync_always is false, but should be true for a stream with one replica",
    ),
    Rule(
        "sync_always",
        "true",
        f"{UNFLUSHED}, if it hits several servers, or one while another is down.",
        SYNC_FIX,
        Severity.RISKS,
    ),
)

EXTERNAL_RULES = (
    Rule(
        "existence",
        "present",
        "Nothing can be read or published.",
        "Ask its owner to create it.",
        Severity.RISKS,
        problem="it does not exist",
    ),
    Rule(
        "storage",
        "file",
        "A restart empties the stream, and its sequence numbers may be reused.",
        ASK_OWNER_FIX,
        Severity.RISKS,
    ),
    Rule("persist_mode", "default", CONFIRMS_EARLY, ASK_OWNER_FIX, Severity.RISKS),
    Rule(
        "retention",
        "limits",
        "Only the stream's own consumers get its messages.",
        "Only publish to it.",
        Severity.RISKS,
    ),
    *(Rule(name, "unlimited", DELETES_UNREAD, KEEP_UP_FIX, Severity.RISKS) for name in LIMITS),
    *(
        Rule(name, "false", DELETES_UNREAD, KEEP_UP_FIX, Severity.RISKS)
        for name in ("allow_rollup_hdrs", "allow_msg_ttl")
    ),
    Rule(
        "max_consumers",
        "unlimited",
        "Each group and each status query uses up one of the owner's consumers.",
        ASK_OWNER_FIX,
        Severity.RISKS,
    ),
)

STABLE_CREATION = Rule(
    "server version",
    "2.15 or newer",
    "An older server may change a stream's creation time. Groups then read the stream again from its start.",
    "Upgrade NATS, or keep worker.processed_window longer than the stream keeps messages.",
    Severity.RISKS,
)


def stream_values(info: Mapping[str, Any]) -> Mapping[str, object]:
    """Return the values that the rules check, from a stream's info."""
    if (config := info.get("config")) is None:
        return {"existence": "missing"}

    harmless = {"max_msgs_per_subject"} if config["name"] == "reliamq-notes" else set()
    harmless |= {"max_msgs", "max_bytes"} if config["discard"] == "new" else set()
    limits = sorted(set(LIMITS) - harmless)
    replicas = info.get("cluster", {}).get("replicas", ())

    return {
        **config,
        "replicas": config["num_replicas"],
        "replicas behind": sum(replica.get("offline", False) for replica in replicas),
        "limits that drop messages": ", ".join(name for name in limits if config.get(name, 0) > 0) or "none",
    }


def audit_external_stream(
    stream: str, info: Mapping[str, Any], max_payload: int, version: tuple[int, int]
) -> Sequence[Finding]:
    """Return a finding for every guarantee that does not hold on an external stream, from its info (C13)."""
    config = info.get("config", {"existence": "missing"})
    harmless = {"max_msgs", "max_bytes"} if config.get("discard") == "new" else set()
    harmless |= {"max_msgs_per_subject"} if config.get("discard_new_per_subject") else set()
    values = {name: value for name, value in config.items() if name not in harmless and value not in (0, -1)}
    if "max_age" in values:
        values["max_age"] = f"{values['max_age'] / 10**9:.10g} s"

    audit = Audit(Durability.REPLICATED)
    audit.check(EXTERNAL_RULES, {f"stream {stream}": values})
    if version < (2, 15):  # nats-io/nats-server#8470
        audit.say(STABLE_CREATION, f"stream {stream}", "{}.{}".format(*version))

    max_size = max_payload - RESERVE_BYTES
    if info and values.get("max_msg_size", max_payload) > max_size:
        rule = Rule(
            "max_msg_size",
            f"at most {max_size}",
            "A larger message does not fit into a dead letter or a long retry.",
            "If such a message blocks a group, raise max_payload.",
            Severity.NOTE,
        )
        audit.say(rule, f"stream {stream}", str(values.get("max_msg_size", "unlimited")))

    return [replace(finding, promise="C13") for finding in audit.findings]


async def read_server_values(
    settings: NatsSettings, streams: Iterable[Mapping[str, object]]
) -> dict[str, Mapping[str, object]]:
    """Return whether each server flushes every message to disk, which only its monitoring port reports.

    Args:
        settings: The settings with the servers and their monitoring port.
        streams: The values of the audited streams. A stream that does not exist yet counts as configured.
    """
    has_one_replica = any((stream.get("replicas") or settings.replicas) == 1 for stream in streams)

    servers: dict[str, Mapping[str, object]] = {}
    for host in sorted({server.rpartition(":")[0] for server in settings.servers}):
        syncs = await asyncio.to_thread(_read_sync_always, host, settings.monitoring_port)
        servers[f"server {host}"] = {
            "sync_always": ONLY_COPY_UNFLUSHED if syncs is False and has_one_replica else syncs
        }

    return servers


def _read_sync_always(host: str, port: int | None) -> bool | Exception:
    if port is None:
        return LookupError("Set 'monitoring_port' to the servers' http_port, such as 8222.")

    try:
        with build_opener(ProxyHandler({})).open(f"http://{host}:{port}/varz", timeout=2) as page:
            return bool(json.load(page)["jetstream"]["config"].get("sync_always"))
    except (OSError, HTTPException, ValueError, KeyError) as error:
        return LookupError(f"Make /varz reachable on port {port} ({error!r}).")
