"""Users with exactly the permissions in the manual of version 0.3. Deployments have these, so never extend them.

The relay has only the required ones. The worker also has those for reconciliation, dead letters and the status.
`reliamq declare` reads the status too, and on Redis it checks that it may publish.
"""

import re
import uuid
from contextlib import ExitStack
from html import unescape
from urllib.parse import quote, urlencode

import anyio

from reliamq_kafka.settings import read_settings
from tests.backends.kafka.test_permissions import grant_only
from tests.backends.redis import test_permissions as redis_users
from tests.core.database.conftest import query
from tests.support.servers.cluster import PASSWORD
from tests.system.upgrade.application import GROUPS
from tests.system.upgrade.released import RELEASE_0_3, read_released_file

SCHEDULE = "schedule.report"
TOPICS = ("orders", SCHEDULE)
SUBSCRIPTIONS = (*(f"{group}@orders" for group in GROUPS), f"{SCHEDULE}@{SCHEDULE}")

KAFKA_ROWS = {
    "declarer": ["Every process", "Declaring topics", "[Reconciliation]"],
    "relay": ["Every process", "Publisher, relay"],
    "worker": [
        "Every process",
        "Worker",
        "Managing dead letters",
        "[Reconciliation]",
        "Moving retries",
        "Reporting a restored",
        "Deleting handled",
    ],
}
RABBITMQ_ROWS = {"declarer": "Declaring", "relay": "Publisher, relay", "worker": "Worker"}
REDIS_ROWS = {
    "declarer": ["declare topics and groups", "publish, relay", "status, gauges", "audit"],
    "relay": ["publish, relay"],
    "worker": ["consume", "publish, relay", "list, replay and drop dead letters", "status, gauges", "audit"],
}


def database_user(owner_url: str) -> str:
    """Return the URL for a new role that can use the existing tables, and can create or alter nothing."""
    role = f"shop_{uuid.uuid4().hex}"
    query(
        owner_url,
        f"""
        CREATE ROLE {role} LOGIN;
        REVOKE CREATE ON SCHEMA public FROM PUBLIC;
        REVOKE TEMPORARY ON DATABASE "{query(owner_url, "SELECT current_database()")[0]}" FROM PUBLIC;
        GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role};
        GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO {role}
        """,
    )
    return owner_url.replace("://postgres@", f"://{role}@")


def broker_user(broker: str, cluster, role: str, stack: ExitStack) -> str:
    """Return the URL for the role `declarer`, `relay` or `worker`, whose user lasts as long as the stack."""
    page = read_released_file(RELEASE_0_3, f"docs/brokers/{broker}.md")
    section = page.partition("\n## Permissions\n")[2].partition("\n## ")[0]

    if broker == "kafka":
        return _kafka_user(cluster, role, section)
    if broker == "rabbitmq":
        return _rabbitmq_user(cluster, role, section, stack)
    return _redis_user(cluster, role, section, stack)


def _kafka_user(kafka, role: str, section: str) -> str:
    section = section.replace("Your topics", "topics " + ", ".join(f"`{name}`" for name in TOPICS))
    section = section.replace("`GROUP@TOPIC`", ", ".join(f"`{name}`" for name in SUBSCRIPTIONS))

    permissions = set()
    task = ""
    for first, resources, operations in re.findall(r"^\|(.*)\| (.*) \| (`.*) \|$", section, re.MULTILINE):
        task = first.strip() or task
        if task.startswith(tuple(KAFKA_ROWS[role])):
            for kind, names in re.findall(r"(topic|group)s? ((?:`[^`]+`(?:, )?)+)", resources):
                permissions |= {(verb, f"{kind} {name}") for verb in _quoted(operations) for name in _quoted(names)}

    anyio.run(grant_only, read_settings(kafka.url, kafka.options), sorted(permissions), "", role)
    options = urlencode({**kafka.options, "mechanism": "PLAIN", "ca_file": kafka.certificate_authority})
    return f"kafkas://{role}:{quote(PASSWORD, safe='')}@{','.join(kafka.secure_addresses)}?{options}"


def _quoted(text: str) -> list[str]:
    return re.findall(r"`([^`]+)`", text)


def _rabbitmq_user(rabbitmq, role: str, section: str, stack: ExitStack) -> str:
    section = section.replace("GROUP@TOPIC", f"({'|'.join(SUBSCRIPTIONS)})").replace("TOPIC", f"({'|'.join(TOPICS)})")
    row = rf"{RABBITMQ_ROWS[role]} +configure +(?P<configure>\S+)\s+write +(?P<write>\S+)\s+read +(?P<read>\S+)"

    name = stack.enter_context(rabbitmq.user(**re.search(row, section).groupdict()))
    rabbitmq.call(f"users/{name}", "PUT", {"password": PASSWORD, "tags": "monitoring"})
    return f"{rabbitmq.url_as(name)}?{urlencode(rabbitmq.options)}"


def _redis_user(redis, role: str, section: str, stack: ExitStack) -> str:
    rows = dict(re.findall(r"^\| ([a-z ,]+) \| <code>(.+)</code> \|$", unescape(section), re.MULTILINE))
    commands = [name for task in ("all tasks", "write metadata", *REDIS_ROWS[role]) for name in rows[task].split()]

    return redis_users.url_of(stack.enter_context(redis_users.user(redis, commands)))
