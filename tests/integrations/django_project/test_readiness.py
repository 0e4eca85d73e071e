"""A Django process that serves the probes is a web process."""

import pytest

from tests.integrations.django_project.project import Project

PROBE = """
import asyncio, httpx
from reliamq.asgi import Monitor
from reliamq.django import app

client = httpx.AsyncClient(transport=httpx.ASGITransport(Monitor(app, metrics=False)), base_url="http://shop")
print("status", asyncio.run(client.get("/readyz")).status_code)
"""


@pytest.mark.full
def test_it_is_ready_without_a_worker_or_a_relay(project: Project) -> None:
    project.manage("migrate")

    assert "status 200" in project.manage("shell", "-c", PROBE)


@pytest.mark.full
@pytest.mark.parametrize("project", ["installed-postgresql"], indirect=True)
def test_it_is_ready_while_requests_hold_all_pooled_connections(project: Project) -> None:
    project.configure("DATABASES['default']['OPTIONS'] = {'pool': {'min_size': 1}}")
    request = "from django.db import connection; connection.ensure_connection()"

    assert "status 200" in project.manage("shell", "-c", request + PROBE)
