"""Completes the shell commands that errors and findings suggest, so that people can paste them as they are."""

from __future__ import annotations

from reliamq_kafka.settings import KafkaSettings

__all__ = ["allow", "words_of"]


def words_of(settings: KafkaSettings) -> dict[str, str]:
    """Return the texts for the placeholders in the commands that the audit suggests.

    `{at}`: options with which Kafka's scripts find this cluster.  `{at_as_producer}`: those for scripts that write.
    """
    servers = f"--bootstrap-server {','.join(settings.servers)}"
    is_secured = bool(settings.tls or settings.username)
    return {
        "at": servers + (" --command-config client.properties" if is_secured else ""),
        "at_as_producer": servers + (" --producer.config client.properties" if is_secured else ""),
    }


def allow(settings: KafkaSettings, operation: str, of: str) -> str:
    """Return the command that grants a right to reliamq's user.  of: on what, such as `--topic orders`."""
    who = f"--allow-principal User:{settings.username or 'ANONYMOUS'}"
    return f"kafka-acls.sh {words_of(settings)['at']} --add {who} --operation {operation} {of}"
