"""The settings of the object store, which holds the large bodies of topics with a claim check."""

from __future__ import annotations

import re
from datetime import timedelta

from pydantic import Field, field_validator

from reliamq.parts._validators import accept_path, strip_or_none
from reliamq.settings.durations import Duration
from reliamq.settings.section import Section

__all__ = ["URL_FORMS", "ObjectStoreSettings"]

URL_FORMS = "s3://bucket/prefix, gs://bucket/prefix, az://container/prefix or the path of a directory"

_BUCKET_URL = re.compile(r"(s3|gs|az)://[A-Za-z0-9][\w.-]*(/(?!\.\.?(/|$))[\w.=-]+)*/?", re.ASCII)
_ENDPOINT = re.compile(r"https?://([\w.-]+|\[[0-9a-fA-F:]+\])(:\d{1,5})?(/[\w./-]*)?", re.ASCII)
_ENDPOINT_OPTIONS = ("endpoint", "endpoint_url", "base_url")


class ObjectStoreSettings(Section):
    """Where topics with a claim check keep their large bodies.

    Attributes:
        url: `s3://bucket/prefix`, `gs://bucket/prefix`, `az://container/prefix`, or the path of a directory. The bucket
            or the directory must exist.
        options: The options of the obstore client, such as `endpoint` and `region`. They override the provider's
            environment variables.
        timeout: The time limit of one upload or download.
    """

    url: str | None = None
    options: dict[str, str | bool | int] = Field(default_factory=dict, repr=False)
    timeout: Duration = Field(default=timedelta(seconds=60), gt=timedelta(0), le=timedelta(hours=1))

    _accept_path = field_validator("url", mode="before")(accept_path)
    _strip_whitespace = field_validator("url", mode="before")(strip_or_none)

    @field_validator("url")
    @classmethod
    def _check_url(cls, value: str | None) -> str | None:
        if value is None:
            return None

        is_directory = value.isprintable() and ("://" not in value or value.startswith("file:///"))
        if not is_directory and not _BUCKET_URL.fullmatch(value):
            raise ValueError(f"must be {URL_FORMS}; an endpoint and credentials belong in object_store.options")
        return value

    @field_validator("options")
    @classmethod
    def _check_options(cls, options: dict[str, str | bool | int]) -> dict[str, str | bool | int]:
        # A secret that is mounted as a file ends with a line break
        options = {name.lower(): value.strip() if isinstance(value, str) else value for name, value in options.items()}

        if "timeout" in options:
            raise ValueError("must not contain timeout; set object_store.timeout instead")
        for name, value in options.items():
            if name.endswith(_ENDPOINT_OPTIONS) and not _ENDPOINT.fullmatch(str(value)):
                raise ValueError(f"has an invalid {name}; write a URL such as https://storage.example.com:9000")
        return options
