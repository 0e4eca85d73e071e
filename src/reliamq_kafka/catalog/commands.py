"""Builds the shell commands that errors and findings suggest, ready to paste."""

from __future__ import annotations

from reliamq_kafka.authentication.login import OAUTHBEARER
from reliamq_kafka.settings import KafkaSettings

__all__ = ["command_placeholders", "grant_command"]


def command_placeholders(settings: KafkaSettings) -> dict[str, str]:
    """Return the values of the placeholders in the audit's suggested commands.

    `{at}` has the connection options for Kafka's admin tools, and `{at_as_producer}` those for its console producer.
    """
    servers = f"--bootstrap-server {','.join(settings.servers)}"
    is_secured = settings.tls or settings.uses_sasl
    return {
        "at": servers + (" --command-config client.properties" if is_secured else ""),
        "at_as_producer": servers + (" --producer.config client.properties" if is_secured else ""),
    }


def grant_command(settings: KafkaSettings, operation: str, resource: str) -> str:
    """Return the command that grants reliamq's user an operation on a resource, such as `--topic orders`."""
    principal = f"--allow-principal User:{_principal_of(settings)}"
    return f"kafka-acls.sh {command_placeholders(settings)['at']} --add {principal} --operation {operation} {resource}"


def _principal_of(settings: KafkaSettings) -> str:
    if not settings.uses_sasl:
        return "ANONYMOUS"
    if settings.mechanism == OAUTHBEARER or not settings.username:  # the token or the `credentials` function names it
        return "PRINCIPAL"
    return settings.username
