"""Workers start as the project's `manage.py` does, and with the project's logging."""

from __future__ import annotations

import re

import pytest

from tests.integrations.django_project.project import Project
from tests.integrations.django_project.test_kills import assert_exactly_once, place_orders
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.waiting import wait_until

ADD = """
from django.db import transaction
from reliamq.django import outbox
from shop.topics import OrderPlaced, orders

with transaction.atomic():
    outbox.add(orders, OrderPlaced(order=1, account="ada", amount=5))
"""
CONFIGURATIONS = """
import testapp_settings
from configurations import Configuration

Production = type("Production", (Configuration,), {k: v for k, v in vars(testapp_settings).items() if k.isupper()})
"""
NATIVE_HANDLER = """
import psycopg

@app.handler(orders, group="native", effects="transaction")
def bill_natively(order: OrderPlaced, connection: psycopg.Connection) -> None:
    pass
"""
LOGGING = {
    "version": 1,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["console"], "level": "INFO"},
}


def edit_manage_py(project: Project, old: str, new: str) -> None:
    script = project.folder / "manage.py"
    script.write_text(script.read_text().replace(old, new))


@pytest.mark.full
def test_workers_run_the_setup_in_manage_py_and_log_although_existing_loggers_are_disabled(project: Project) -> None:
    project.configure(f"LOGGING = {LOGGING}")
    setup = "print('set up in', os.getpid(), flush=True)"
    edit_manage_py(project, "    execute_from", f"    {setup}\n    execute_from")
    project.manage("migrate")

    with project.running("reliamq", "run") as run:
        wait_until(lambda: "consuming from" in run.log.read_text())

        (worker,) = run.workers()
        assert f"set up in {worker}\n" in run.log.read_text()
        assert run.stop() == 0


@pytest.mark.full
@pytest.mark.parametrize("project", ["installed-postgresql"], indirect=True)
def test_run_takes_a_topic_and_starts_the_relay(project: Project) -> None:
    place_orders(project, 3, crashes={})

    with project.running("reliamq", "run", "--topic", "orders", "--relay") as run:
        wait_until(lambda: "consuming from" in run.log.read_text() and not project.rows("SELECT 1 FROM reliamq_outbox"))
        assert_exactly_once(project, 3)
        assert run.stop() == 0


@pytest.mark.soak
def test_every_argument_is_a_message_id_regardless_of_the_setting_app(project: Project) -> None:
    project.environment["RELIAMQ_APP"] = "other:app"
    project.manage("migrate")

    output = project.manage("reliamq", "outbox", "purge", "shop:app", "order:1", code=2)

    assert re.search("no parked row with id (shop:app, order:1|order:1, shop:app)", output)


@pytest.mark.full
def test_a_script_with_fixed_arguments_does_not_start_supervisors_recursively(project: Project) -> None:
    project.manage("migrate")
    edit_manage_py(project, "    execute_from", "    sys.argv[1:] = ['reliamq', 'run']\n    execute_from")

    with project.running() as run:
        wait_until(lambda: "consuming from" in run.log.read_text())

        assert len(run.workers()) == 1
        assert run.stop() == 0


@pytest.mark.soak
def test_commands_and_workers_work_with_django_configurations(project: Project) -> None:
    project.manage("migrate")
    (project.folder / "configured.py").write_text(CONFIGURATIONS)
    edit_manage_py(project, "django.core.management", "configurations.management")
    project.environment["DJANGO_SETTINGS_MODULE"] = "configured"

    assert "0 pending" in project.manage("reliamq", "outbox", "status", "--configuration=Production")
    with project.running("reliamq", "run", "--configuration", "Production") as run:
        wait_until(lambda: "consuming from" in run.log.read_text())
        assert run.stop() == 0


@pytest.mark.full
def test_a_handler_with_a_native_connection_is_refused(project: Project) -> None:
    with (project.folder / "shop" / "handlers.py").open("a") as handlers:
        handlers.write(NATIVE_HANDLER)

    output = project.manage("check", code=1)

    assert "bill_natively: parameter 'connection' is a native connection, but" in output


@pytest.mark.full
def test_the_outbox_needs_no_broker(project: Project) -> None:
    project.configure(f"RELIAMQ['broker'] = 'redis://{CLOSED_ADDRESS}'")
    project.manage("migrate")

    project.manage("shell", "-c", ADD)

    assert project.rows("SELECT topic FROM reliamq_outbox") == [("orders",)]


@pytest.mark.full
def test_the_worker_of_a_project_without_sagas_imports_no_saga_module(project: Project) -> None:
    project.configure('INSTALLED_APPS.remove("testapp")')
    project.manage("migrate")
    edit_manage_py(project, "    execute_from", '    sys.modules["reliamq.sagas"] = None\n    execute_from')

    with project.running("reliamq", "run") as run:
        wait_until(lambda: "consuming from" in run.log.read_text())

        assert run.stop() == 0
