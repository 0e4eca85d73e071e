"""Each attempt starts as a request does: without what another handler has left on a connection or in a thread."""

from __future__ import annotations

import pytest

from tests.integrations.django_project.project import Project
from tests.support.django_fixtures import matrix

on_postgresql = pytest.mark.parametrize("project", ["installed-postgresql"], indirect=True)

TENANT_SETTINGS = """
SHARED_APPS = INSTALLED_APPS = ["django_tenants", "customers", *INSTALLED_APPS]
TENANT_APPS = ["testapp"]
TENANT_MODEL = "customers.Customer"
TENANT_DOMAIN_MODEL = "customers.Domain"
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
"""
TENANT_MODELS = """
from django_tenants.models import DomainMixin, TenantMixin

class Customer(TenantMixin):
    pass

class Domain(DomainMixin):
    pass
"""
CREATE_TENANT = "from customers.models import Customer; Customer(schema_name='globex').save()"


def run(project: Project, function: str) -> str:
    """Call a function of `testapp/isolation.py`, and return the output, which ends with the result."""
    project.configure("RELIAMQ['modules'] = ['isolation']")
    return project.manage("shell", "--command", f"from testapp import isolation; print(isolation.{function}())")


@matrix("installed-sqlite", full=["oldest-postgresql"])
def test_no_state_reaches_the_next_attempt(project: Project) -> None:
    project.configure("DATABASES['other'] = dict(DATABASES['default'])")
    project.manage("migrate", "--run-syncdb")

    run(project, "check_state")


@matrix(full=["installed-sqlite", "oldest-postgresql", "installed-mysql"])
def test_a_persistent_connection_keeps_its_setup(project: Project) -> None:
    project.configure("DATABASES['default']['CONN_MAX_AGE'] = None")
    project.manage("migrate", "--run-syncdb")

    output = run(project, "count_connections")

    assert int(output.split()[-1]) < 20
    assert "replacing a database connection" not in output


@pytest.mark.full
@on_postgresql
@pytest.mark.parametrize("setting", ["", "TENANT_LIMIT_SET_CALLS = True; DATABASES['default']['CONN_MAX_AGE'] = None"])
def test_a_schema_of_django_tenants_applies_to_one_message(project: Project, setting: str) -> None:
    (project.folder / "customers").mkdir()
    (project.folder / "customers" / "__init__.py").touch()
    (project.folder / "customers" / "models.py").write_text(TENANT_MODELS)
    project.configure(TENANT_SETTINGS, setting)
    project.manage("makemigrations", "customers", "testapp")
    project.manage("migrate_schemas", "--shared", "customers")
    project.manage("shell", "--command", CREATE_TENANT)  # so reliamq's migrations first run in the tenant's schema
    project.manage("migrate_schemas", "--shared")

    assert project.rows("SELECT DISTINCT schemaname FROM pg_tables WHERE tablename ~ '^reliamq'") == [("public",)]

    run(project, "check_tenants")

    for schema in ("public", "globex"):
        assert project.rows(f"SELECT text, count(*) FROM {schema}.testapp_note GROUP BY text") == [(schema, 14)]
    assert project.rows("SELECT count(*) FROM reliamq_processed") == [(12,)]

    project.configure("DATABASES['default']['TEST'] = {'NAME': DATABASES['default']['NAME']}")
    run(project, "check_tenants_in_harness")


@pytest.mark.full
@on_postgresql
@pytest.mark.parametrize(
    ("setting", "is_reused"),
    [
        ("", True),
        ("RELIAMQ['reuse_connections'] = False", False),
        ("RELIAMQ['reuse_connections'] = ' False '", False),
        ("DATABASES['default']['CONN_MAX_AGE'] = 0.000001", False),
    ],
)
def test_reuse_can_be_turned_off(project: Project, setting: str, is_reused: bool) -> None:
    project.configure(setting)
    project.manage("migrate", "--run-syncdb")

    assert (int(run(project, "count_connections").split()[-1]) < 20) == is_reused


@pytest.mark.full
def test_an_invalid_value_for_reuse_is_refused(project: Project) -> None:
    project.configure("RELIAMQ['reuse_connections'] = 'never'")

    assert "RELIAMQ['reuse_connections'] must be True or False" in project.manage("check", code=1)
