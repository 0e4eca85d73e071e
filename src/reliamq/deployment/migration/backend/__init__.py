"""The backend of an application with `previous_broker`, which presents its two brokers as one."""

from reliamq.deployment.migration.backend.composite import MigratingBackend as MigratingBackend
