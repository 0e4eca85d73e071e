"""The rules that a PostgreSQL server must keep, and the statement that reads their values."""

from reliamq.parts.rules import Rule
from reliamq.spi import Durability, Severity

SET, RISKS, REPLICATED = "ALTER SYSTEM SET {} = on; SELECT pg_reload_conf()", Severity.RISKS, Durability.REPLICATED
NO_STANDBY = "A commit is confirmed before a standby has it, so a failover can lose it."
RULES = (
    Rule("fsync", "on", "A power cut loses commits.", SET.format("fsync")),
    Rule("full_page_writes", "on", "A power cut can damage the tables.", SET.format("full_page_writes"), RISKS),
    Rule("unlogged tables", "none", "A crash empties them.", "ALTER TABLE … SET LOGGED for {found}"),
    Rule("autovacuum", "on", "Removed messages keep their room.", SET.format("autovacuum"), Severity.NOTE),
    Rule("synchronous_standby_names", "set", NO_STANDBY, "Name a standby there.", needed_for=REPLICATED),
    Rule("connected standbys", 1, "Every commit waits for one.", "Start a standby.", RISKS, REPLICATED),
)

VALUES = """
SELECT current_setting('fsync') AS fsync, current_setting('full_page_writes') AS full_page_writes,
  current_setting('autovacuum') AS autovacuum,
  CASE current_setting('synchronous_standby_names') WHEN '' THEN 'empty' ELSE 'set' END AS synchronous_standby_names,
  (SELECT count(*) FROM pg_stat_replication) AS "connected standbys",
  (SELECT coalesce(string_agg(relname, ', '), 'none') FROM pg_class WHERE relpersistence = 'u'
    AND relname ~ '^reliamq_(share|record|note)$' AND pg_table_is_visible(oid)) AS "unlogged tables"
"""
