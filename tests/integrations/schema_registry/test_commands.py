"""`reliamq schemas check` and `register`, and the checks when an application starts."""

from __future__ import annotations

import json
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import pytest
from pydantic import BaseModel

from reliamq import Reliamq, Settings
from reliamq.serializers import Avro, JsonSchema
from reliamq.spi import ConfigurationError
from tests.integrations.django_project.project import Project
from tests.support.docs import reliamq
from tests.support.servers.apicurio import API_PATH, Apicurio

# In one process with the registry's other tests, because concurrent registrations time out in its in-memory database
pytestmark = pytest.mark.xdist_group("kafka")

APPLICATION = """
import json
from pathlib import Path
from pydantic import BaseModel
from reliamq import Reliamq, Plain
from reliamq.serializers import Avro

class Order(BaseModel):
    number: int

app = Reliamq()
app.topic("plain", Order)
for name, topic in json.loads(Path("topics.json").read_text()).items():
    serializer = Avro(topic["schema"], references=topic.get("references"))
    app.topic(name, Order, serializer=serializer, external=Plain() if topic.get("external") else None)
"""
NUMBER = {"name": "number", "type": "long"}
OPTIONAL_NOTE = {"name": "note", "type": "string", "default": ""}
REQUIRED_NOTE = {"name": "note", "type": "string"}


class Order(BaseModel):
    number: int


def record(name: str, *fields: dict[str, Any]) -> dict[str, Any]:
    return {"type": "record", "name": name, "fields": fields}


@dataclass
class Pipeline:
    """A CI job, which has an application and a registry, but no broker and no database."""

    folder: Path
    url: str

    def declare(self, topics: dict[str, dict[str, Any]]) -> None:
        (self.folder / "topics.json").write_text(json.dumps(topics))

    def run(self, command: str, *options: str, code: int = 0) -> subprocess.CompletedProcess[str]:
        (self.folder / "reliamq.toml").write_text(f'[registry]\nurl = "{self.url}"\ntimeout = 60\n')
        done = reliamq(self.folder, "schemas", command, "shop:app", *options)
        assert done.returncode == code, done.stdout + done.stderr
        return done

    def results(self, command: str, *options: str, code: int = 0) -> list[dict[str, Any]]:
        return json.loads(self.run(command, "--json", *options, code=code).stdout)

    def versions(self, subject: str) -> list[int]:
        response = httpx.get(f"{self.url}/subjects/{subject}/versions", trust_env=False, timeout=60)
        return [] if response.status_code == 404 else response.json()

    def require_backward_compatibility(self, subject: str) -> None:
        rule = {"compatibility": "BACKWARD"}
        httpx.put(f"{self.url}/config/{subject}", json=rule, trust_env=False, timeout=60).raise_for_status()


@pytest.fixture
def pipeline(apicurio: Apicurio, tmp_path: Path) -> Pipeline:
    (tmp_path / "shop.py").write_text(APPLICATION)
    return Pipeline(tmp_path, apicurio.url)


def test_a_schema_is_checked_registered_and_evolved(pipeline: Pipeline, name: str) -> None:
    subject = f"{name}-value"
    pipeline.declare({name: {"schema": record(name, NUMBER)}})
    assert pipeline.run("check").stdout == f"{subject}: compatible\n"
    assert pipeline.versions(subject) == []

    (first,) = pipeline.results("register")
    assert first == {"topic": name, "subject": subject, "status": "registered", "id": first["id"], "reasons": []}
    assert pipeline.run("register").stdout == f"{subject}: unchanged, id {first['id']}\n"

    pipeline.require_backward_compatibility(subject)
    pipeline.declare({name: {"schema": record(name, NUMBER, OPTIONAL_NOTE)}})
    (second,) = pipeline.results("register")
    assert second["id"] != first["id"]
    assert pipeline.versions(subject) == [1, 2]


def test_an_incompatible_schema_fails_the_job_before_anything_is_registered(pipeline: Pipeline, name: str) -> None:
    pipeline.declare({name: {"schema": record(name, NUMBER)}})
    pipeline.run("register")
    pipeline.require_backward_compatibility(f"{name}-value")

    other = f"{name}new"
    pipeline.declare({other: {"schema": record(other, NUMBER)}, name: {"schema": record(name, NUMBER, REQUIRED_NOTE)}})

    assert f"{name}-value: incompatible\n  it breaks" in pipeline.run("check", code=1).stdout
    assert [result["status"] for result in pipeline.results("register", code=1)] == ["compatible", "incompatible"]
    assert pipeline.versions(f"{other}-value") == []
    assert pipeline.versions(f"{name}-value") == [1]


def test_an_external_topic_is_registered_only_if_it_is_named(pipeline: Pipeline, name: str) -> None:
    pipeline.declare({name: {"schema": record(name, NUMBER), "external": True}})

    assert f"pass --topic {name}" in pipeline.run("register", code=2).stderr
    assert pipeline.versions(f"{name}-value") == []

    assert "has no serializer" in pipeline.run("register", "--topic", "plain", code=2).stderr
    pipeline.run("register", "--topic", name)
    assert pipeline.versions(f"{name}-value") == [1]


def test_a_changed_reference_never_gets_the_id_of_the_old_one(pipeline: Pipeline, name: str) -> None:
    """Apicurio identifies a schema by its text, so readers would decode the new layout with the old reference."""
    money = f"{name}money"
    order = record(name, NUMBER, {"name": "total", "type": money})
    pipeline.declare({name: {"schema": record(name, NUMBER)}})
    pipeline.run("register")

    pipeline.declare({name: {"schema": order, "references": {money: record(money, NUMBER)}}})
    assert f"unchecked\n  its references must be registered first: '{money}'" in pipeline.run("check").stdout
    (first,) = pipeline.results("register")

    references = {money: record(money, OPTIONAL_NOTE, NUMBER)}
    pipeline.declare({name: {"schema": order, "references": references}})
    assert "change the text of the schema too" in pipeline.run("register", code=1).stdout

    pipeline.declare({name: {"schema": {**order, "doc": "With a note"}, "references": references}})
    (second,) = pipeline.results("register")
    assert second["id"] != first["id"]


def test_a_wrong_url_is_not_reported_as_an_incompatibility(pipeline: Pipeline, name: str) -> None:
    pipeline.declare({name: {"schema": record(name, NUMBER)}})
    pipeline.url = pipeline.url.replace(API_PATH, "/apis/registry/v2")

    assert "check registry.url" in pipeline.run("check", code=2).stderr


@pytest.mark.anyio
@pytest.mark.parametrize("path", ["", "/apis/registry/v2"])
@pytest.mark.parametrize("serializer", [Avro(record("Order", NUMBER)), JsonSchema()], ids=["avro", "json"])
async def test_a_wrong_url_stops_the_startup(apicurio: Apicurio, name: str, path: str, serializer: Any) -> None:
    url = apicurio.url.replace(API_PATH, path)
    app = Reliamq(Settings(broker=f"memory://{name}", registry={"url": url, "timeout": 60}))
    app.topic(name, Order, serializer=serializer)

    with pytest.raises(ConfigurationError, match=r"not that of a schema registry.*check registry\.url"):
        await app.__aenter__()


@pytest.mark.soak
def test_the_commands_run_through_manage_py(apicurio: Apicurio, project: Project, name: str) -> None:
    project.configure(f"RELIAMQ['registry'] = {{'url': '{apicurio.url}'}}", "del RELIAMQ['broker']")
    with (project.folder / "shop" / "topics.py").open("a") as topics:
        topics.write("\nfrom reliamq.serializers import JsonSchema\n")
        topics.write(f"app.topic('{name}', OrderPlaced, serializer=JsonSchema())\n")

    assert f"{name}-value: compatible" in project.manage("reliamq", "schemas", "check")
    assert f"{name}-value: registered" in project.manage("reliamq", "schemas", "register")
