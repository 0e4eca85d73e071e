"""System checks and startup report invalid settings, and commands get the project's application."""

import json
import socket
from contextlib import redirect_stderr, redirect_stdout
from io import StringIO
from unittest import mock

import anyio
import pytest
from django.apps import apps
from django.core import checks
from django.core.management import CommandError, call_command
from django.db import connections
from django.views.debug import ExceptionReporter
from testapp.tests.case import Case, database_with

from reliamq import ConfigurationError
from reliamq.django import app
from reliamq.django.configuration import read_configuration
from reliamq.spi import Finding, Severity


def run_checks(*, deploy: bool = False) -> dict[str, str]:
    """Return the messages of the system checks by id."""
    messages = checks.run_checks(tags=["reliamq"], include_deployment_checks=deploy)
    return {message.id: " ".join(other.msg for other in messages if other.id == message.id) for message in messages}


def reliamq(*arguments: str) -> str:
    with redirect_stdout(StringIO()) as output, redirect_stderr(StringIO()):
        call_command("reliamq", *arguments)
    return output.getvalue()


class CheckTests(Case):
    def test_only_the_deployment_checks_contact_the_broker(self) -> None:
        closed_port = self.enterContext(socket.socket())
        closed_port.bind(("127.0.0.1", 0))
        self.use_broker(f"postgresql://user:hidden@127.0.0.1:{closed_port.getsockname()[1]}/broker")

        assert run_checks() == {}
        assert "hidden" not in run_checks(deploy=True)["reliamq.W006"]

    def test_a_broker_that_loses_messages_is_an_error_for_deployment(self) -> None:
        finding = Finding(Severity.LOSES, "topic orders", "replicas", "1", "3", "One disk.", "Add two.")
        with mock.patch.object(app, "audit", mock.AsyncMock(return_value=[finding])):
            assert "replicas is 1" in run_checks(deploy=True)["reliamq.E003"]

    def test_the_audit_checks_the_sqlite_options_of_djangos_connections(self) -> None:
        if connections[app.alias].vendor != "sqlite":
            return
        anyio.run(app.declare)
        assert "reliamq.E003" not in run_checks(deploy=True)
        with database_with(OPTIONS={"init_command": "PRAGMA synchronous=NORMAL"}):
            assert "synchronous is NORMAL" in run_checks(deploy=True)["reliamq.E003"]
            with pytest.raises(SystemExit, match="1"):
                reliamq("audit")

    def test_error_reports_hide_the_passwords_in_urls(self) -> None:
        url = "amqp://user:not-for-mails@host"
        with self.settings(RELIAMQ={"broker": url}, TASKS={}):
            apps.get_app_config("reliamq").ready()
            report = ExceptionReporter(None, None, None, None)

            assert "amqp://user:***@host" in report.get_traceback_text()
            assert "not-for-mails" not in report.get_traceback_text() + report.get_traceback_html()
            assert read_configuration().settings.broker == url

    def test_a_missing_broker_is_a_warning(self) -> None:
        self.use_broker(None)

        assert list(run_checks()) == ["reliamq.W001"]

    def test_sqlite_should_be_a_file_with_immediate_transactions(self) -> None:
        with mock.patch.object(connections[app.alias], "vendor", "sqlite"):
            with database_with(OPTIONS={}):
                assert list(run_checks()) == ["reliamq.W004"]
            with database_with(NAME=":memory:"):
                assert list(run_checks()) == ["reliamq.W003"]

    def test_an_unknown_kind_of_database_is_an_error(self) -> None:
        with mock.patch.object(connections[app.alias], "vendor", "oracle"):
            assert list(run_checks()) == ["reliamq.E001"]

    def test_a_command_exits_with_2_if_a_check_fails(self) -> None:
        with database_with(AUTOCOMMIT=False), pytest.raises(CommandError, match="E002") as raised:
            call_command("reliamq", "audit", skip_checks=False)

        assert raised.value.returncode == 2

    def test_an_invalid_setting_is_reported(self) -> None:
        for values, words in (
            ({"alias": "other"}, "one of DATABASES"),
            ({"database": "sqlite:///other.db"}, "cannot be set"),
            ({"modules": "handlers"}, "a list of names"),
            ({"brokr": "memory://"}, "brokr"),
            ("kafka://user:hidden@host", r"must be a dict(?!.*hidden)"),
        ):
            with self.settings(RELIAMQ=values), pytest.raises(ConfigurationError, match=words):
                read_configuration()


class CommandTests(Case):
    def test_commands_get_the_application_and_their_own_options(self) -> None:
        assert json.loads(reliamq("outbox", "status", "--json", "--settings", "testapp_settings"))["waiting"] == 0
        assert "MODULE:APP" not in reliamq("run", "--help")

    def test_the_audit_exits_with_1_if_messages_can_be_lost(self) -> None:
        self.use_broker("memory://")
        finding = Finding(Severity.LOSES, "topic orders", "replicas", "1", "3", "One disk.", "Add two.")

        with mock.patch.object(app, "audit", mock.AsyncMock(return_value=[finding])), pytest.raises(SystemExit) as end:
            reliamq("audit")

        assert end.value.code == 1
