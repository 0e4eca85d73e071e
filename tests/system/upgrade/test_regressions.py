"""The programs that 0.4 has broken give the results of 0.3 again."""

import json
import uuid

import pytest
from sqlalchemy import make_url

from tests.support.servers.postgresql_upgrades import execute
from tests.system.upgrade.regressions import MESSAGES
from tests.system.upgrade.released import RELEASE_0_3, run_module

pytestmark = [pytest.mark.full("upgrade"), pytest.mark.parametrize("version", [RELEASE_0_3, "today"])]


def run_program(version, *arguments):
    return json.loads(run_module(version, "tests.system.upgrade.regressions", input=json.dumps(arguments)))


def test_requests_succeed_while_the_server_refuses_new_connections(version, postgresql_url):
    user = f"shop_{uuid.uuid4().hex}"
    execute(postgresql_url, f"CREATE ROLE {user} LOGIN SUPERUSER")
    url = make_url(postgresql_url).set(username=user).render_as_string(hide_password=False)

    assert run_program(version, "refused_logins", url, postgresql_url) == 40


def test_a_worker_does_not_call_the_key_function(version):
    assert run_program(version, "key_lookup") == {"handled": MESSAGES, "lookups": 0}


def test_a_class_from_a_trimmed_proto_file_reads_its_messages(version):
    assert run_program(version, "trimmed_proto_file") == [50]


def test_a_context_manager_provider_may_have_an_optional_session(version):
    assert run_program(version, "optional_session") == ["entered", 50, 50, "left"]
