"""The audit rules for a PostgreSQL server, and the statement that reads their values."""

from collections.abc import Mapping

from reliamq.parts.rules import Rule
from reliamq.spi import Durability, Severity

TURN_ON = "ALTER SYSTEM SET {} = on; SELECT pg_reload_conf(); on Amazon RDS, change the parameter group instead."
NO_STANDBY = "A commit is confirmed before a standby has it, so a failover can lose it."
STANDBY_NAMES = "synchronous_standby_names"
STANDBYS = "synchronous standbys"
ADD_STANDBY = (
    "Add a standby to this setting. If the storage is replicated instead, as on Aurora or an RDS Multi-AZ instance, "
    "require only 'fsynced'."
)
PROVIDER_CLAIMS = {
    "Neon": "a commit waits for a majority of its safekeepers",
    "Aurora": "it replicates commits synchronously to its own storage",
}


def _hosted_rule(setting: str, provider: str) -> Rule:
    """Return the rule for a setting that a provider may turn off because its storage layer provides the durability."""
    return Rule(
        setting,
        lambda value: value != f"off at {provider}",
        f"{provider} says that {PROVIDER_CLAIMS[provider]}. reliamq cannot verify that.",
        "Nothing needs to change.",
        Severity.UNSEEN,
        required=f"on, or off at {provider}",
        problem=f"{setting} is off at {provider}",
    )


RULES = (
    *(_hosted_rule("fsync", provider) for provider in PROVIDER_CLAIMS),
    Rule("fsync", "on", "A power cut loses commits.", TURN_ON.format("fsync")),
    *(_hosted_rule("full_page_writes", provider) for provider in PROVIDER_CLAIMS),
    Rule(
        "full_page_writes",
        "on",
        "A power cut can damage the tables.",
        TURN_ON.format("full_page_writes"),
        Severity.RISKS,
    ),
    Rule(
        "unlogged tables",
        "none",
        "A crash empties them.",
        "ALTER TABLE … SET LOGGED for {found}",
        problem="it has unlogged tables ({found})",
    ),
    Rule(
        "autovacuum",
        "on",
        "The space of deleted messages is not reclaimed.",
        TURN_ON.format("autovacuum"),
        Severity.NOTE,
    ),
    Rule(STANDBY_NAMES, "set", NO_STANDBY, ADD_STANDBY, needed_for=Durability.REPLICATED),
    Rule(
        STANDBYS,
        1,
        "No message is confirmed until one is connected. Asynchronous standbys do not count.",
        f"Start a standby whose application_name is in {STANDBY_NAMES}.",
        Severity.RISKS,
        Durability.REPLICATED,
        problem="no synchronous standby is connected",
    ),
)

VALUES = """
SELECT
  current_setting('fsync') AS fsync,
  current_setting('full_page_writes') AS full_page_writes,
  current_setting('autovacuum') AS autovacuum,
  CASE current_setting('synchronous_standby_names') WHEN '' THEN 'empty' ELSE 'set' END AS synchronous_standby_names,
  (SELECT count(*) FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum')) AS "synchronous standbys",
  EXISTS (SELECT FROM pg_stat_replication WHERE sync_state IS NULL) AS has_hidden_standbys,
  CASE
    WHEN coalesce(current_setting('neon.tenant_id', true), '') <> '' THEN 'Neon'
    WHEN to_regprocedure('aurora_version()') IS NOT NULL THEN 'Aurora'
  END AS provider,
  (
    SELECT coalesce(string_agg(relname, ', '), 'none')
    FROM pg_class
    WHERE relpersistence = 'u' AND relname ~ '^reliamq_(share|record|note)$' AND pg_table_is_visible(oid)
  ) AS "unlogged tables"
"""


def server_values(row: Mapping[str, object]) -> Mapping[str, object]:
    """Return the values that the rules check, from the result of `VALUES`."""
    values = dict(row)

    if provider := values.pop("provider"):
        values |= {name: f"off at {provider}" for name in ("fsync", "full_page_writes") if values[name] == "off"}

    if values.pop("has_hidden_standbys") and values[STANDBY_NAMES] == "set" and not values[STANDBYS]:
        values[STANDBYS] = LookupError("GRANT pg_read_all_stats to this user, so that it can read pg_stat_replication.")

    return values
