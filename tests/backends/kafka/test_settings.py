"""Settings that are invalid or would weaken a guarantee are rejected by name (P1 C1)."""

from __future__ import annotations

import pytest

from reliamq import ConfigurationError
from reliamq_kafka.settings import FORBIDDEN, read_settings


@pytest.mark.parametrize("setting", FORBIDDEN)
def test_an_unsafe_setting_is_rejected_in_the_section_and_in_the_url(setting: str) -> None:
    with pytest.raises(ConfigurationError, match=setting):
        read_settings("kafka://127.0.0.1", {setting: "1"})
    with pytest.raises(ConfigurationError, match=setting):
        read_settings(f"kafka://127.0.0.1?{setting}=1", {})


@pytest.mark.parametrize("query", ["min_insync_replicas=4", "partitions=0", "partition=3", "session_timeout_seconds=x"])
def test_the_error_for_an_invalid_value_or_unknown_setting_names_the_setting(query: str) -> None:
    with pytest.raises(ConfigurationError, match=query.partition("=")[0]):
        read_settings(f"kafka://127.0.0.1?{query}", {})
