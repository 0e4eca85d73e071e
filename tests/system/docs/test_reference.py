"""The reference matches the code."""

from __future__ import annotations

import json
import re
import subprocess
import tomllib

import pytest
from docs.tools.pages import current_pages
from pydantic import BaseModel

from reliamq.settings import ServiceSettings, Settings, load_settings
from reliamq.telemetry.names import METRICS
from tests.support.docs import COMMAND, DOCS, commands, reliamq, titled, untitled


def read(page):
    return (DOCS / "reference" / page).read_text("utf-8")


def test_the_generated_pages_are_current() -> None:
    pages = current_pages()
    outdated = [path.name for path, text in pages.items() if path.read_text("utf-8") != text]

    assert len(pages) == 6
    assert outdated == [], "run: make reference"


def test_every_setting_is_listed_with_a_default_that_can_be_pasted() -> None:
    rows = dict(re.findall(r"^\| `([\w.]+)` \| (.+?) \|", read("settings.md"), re.MULTILINE))
    service = {name: rows.pop(f"services.NAME.{name}") for name in ServiceSettings.model_fields}
    pasted = tomllib.loads("\n".join(f"{name} = {text.strip('`')}" for name, text in rows.items() if text != "not set"))

    names = set()
    for name, field in Settings.model_fields.items():
        is_section = isinstance(field.default, BaseModel)
        names |= {f"{name}.{key}" for key in type(field.default).model_fields} if is_section else {name}

    assert set(rows) == names
    assert load_settings(**pasted) == Settings()
    assert service == dict.fromkeys(service, "not set") | {"prefix": f'`"{Settings().tables.prefix}"`'}
    assert load_settings(**tomllib.loads(titled("reference/settings.md", "reliamq.toml"))).app == "shop:app"


def test_every_metric_is_listed_and_no_other_is_mentioned() -> None:
    mentioned = set(re.findall(r"`((?:reliamq|messaging)_\w+[a-z])`", read("metrics.md")))
    labels = {"messaging_destination_name", "messaging_consumer_group_name", "reliamq_message_type", "reliamq_outcome"}
    labels |= {"messaging_system", "messaging_operation_name", "reliamq_broker", "reliamq_tenant", "reliamq_saga"}
    labels |= {"reliamq_severity"}

    assert mentioned - labels == {metric.in_prometheus for metric in METRICS.values()}


def test_defaults_are_values_and_not_names_of_constants() -> None:
    defaults = re.findall(r"^\| `\w+` \| (.+?) \|", read("options.md"), re.MULTILINE)

    assert len(defaults) > 50
    assert [default for default in defaults if re.search(r"[A-Z_]{4}|<", default)] == []


@pytest.mark.full
def test_a_file_is_published_as_its_guide_says(tmp_path) -> None:
    page = "guides/publishing.md"
    (tmp_path / "publish_order.py").write_text(titled(page, "publish_order.py"))
    (tmp_path / "reliamq.toml").write_text(titled("quickstart.md", "reliamq.toml"))
    console = untitled(page, "console", "$ echo")
    subprocess.run(["/bin/bash", "-c", COMMAND.findall(console)[0]], cwd=tmp_path, check=True)

    done = reliamq(tmp_path, *commands(page, "reliamq")[-1])
    status = json.loads(reliamq(tmp_path, "status", "publish_order:app", "--json").stdout)

    assert done.returncode == 0, done.stderr
    assert [group["unfinished"] for group in status["groups"]] == [1]
