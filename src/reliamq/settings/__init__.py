"""Configuration that differs between environments, such as development and production.

In order of precedence, settings are read from the arguments of `Settings`, environment variables (`RELIAMQ_BROKER`,
`RELIAMQ_WORKER__LEASE`), `.env`, `reliamq.toml`, and the table `[tool.reliamq]` of `pyproject.toml`.

Unknown names are rejected, and errors name the setting and its source. Secrets are masked wherever settings are shown.
"""

from reliamq.runtime.masking import masked as masked
from reliamq.settings.model import (
    DEFAULT_TABLES as DEFAULT_TABLES,
    HistorySettings as HistorySettings,
    OutboxSettings as OutboxSettings,
    PublisherSettings as PublisherSettings,
    ReconcileSettings as ReconcileSettings,
    RelaySettings as RelaySettings,
    ServiceSettings as ServiceSettings,
    Settings as Settings,
    TableSettings as TableSettings,
    UiSettings as UiSettings,
    WorkerSettings as WorkerSettings,
    load_settings as load_settings,
)
from reliamq.settings.object_store import ObjectStoreSettings as ObjectStoreSettings
from reliamq.settings.registry import RegistrySettings as RegistrySettings
from reliamq.settings.tenant import Tenant as Tenant
