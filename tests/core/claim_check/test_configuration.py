"""Mistakes in the arguments, the settings and the store are reported at startup."""

import json
import traceback
from base64 import b64encode

import pytest

from reliamq import CloudEvents, ConfigurationError, Settings, Topic
from reliamq.claim_check import ClaimCheck
from reliamq.spi import NotPermitted
from tests.core.claim_check.support import Billing, Invoice, invoice
from tests.support.waiting import eventually

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize(
    ("create", "error"),
    [
        (lambda: ClaimCheck(threshold_bytes=-1), "threshold_bytes must be at least 0"),
        (lambda: ClaimCheck(threshold_bytes="1kB"), "threshold_bytes must be a whole number"),
        (lambda: ClaimCheck(max_body_bytes=1000), "max_body_bytes must be more than threshold_bytes"),
        (lambda: ClaimCheck(max_body_bytes=2**30), "at most 268435456"),
        (lambda: Topic("t", Invoice, claim_check=ClaimCheck(), max_message_bytes=1000), "less than max_message_bytes"),
        (lambda: Topic("t", Invoice, claim_check=ClaimCheck(), external=CloudEvents()), "is external"),
    ],
)
def test_an_invalid_argument_is_refused(create, error):
    with pytest.raises(ConfigurationError, match=error):
        create()


@pytest.mark.parametrize(
    "section",
    [
        {"url": "https://127.0.0.1/bucket"},
        {"url": "s3://"},
        {"url": "s3://key:hunter2@bucket"},
        {"url": "s3://bucket/a/../b"},
        {"url": "az://container?sig=hunter2"},
        {"url": "file://relative"},
        {"options": {"endpoint": "127.0.0.1:9000"}},
        {"options": {"timeout": "1s"}},
    ],
    ids=str,
)
def test_an_invalid_setting_is_refused_without_quoting_it(section):
    with pytest.raises(ConfigurationError, match="object_store") as raised:
        Settings(object_store=section)
    assert "hunter2" not in str(raised.value)


def test_options_come_from_the_environment_and_are_not_shown(monkeypatch):
    monkeypatch.setenv("RELIAMQ_OBJECT_STORE__URL", "s3://bucket/bodies/")
    monkeypatch.setenv("RELIAMQ_OBJECT_STORE__OPTIONS__SECRET_ACCESS_KEY", "hunter2\n")

    settings = Settings()
    assert settings.object_store.options == {"secret_access_key": "hunter2"}
    assert "hunter2" not in repr(settings)


async def start(tmp_path, store):
    async with Billing(tmp_path, store).app:
        pass


async def test_a_store_must_be_configured_and_a_directory_must_exist(tmp_path):
    with pytest.raises(ConfigurationError, match="no object store is configured"):
        await start(tmp_path, {})
    with pytest.raises(ConfigurationError, match="the directory of the object store does not exist"):
        await start(tmp_path, {"url": tmp_path / "missing"})


@pytest.mark.parametrize("option", [{"regoin": "eu-west-1"}, {"allow_http": "perhaps"}, {"aws_allow_http": True}])
async def test_an_invalid_option_is_an_error_at_startup(tmp_path, stub, option):
    store = stub.settings
    store["options"] |= option
    with pytest.raises(ConfigurationError, match="options is invalid"):
        await start(tmp_path, store)


def providers(stub):
    azure = {"endpoint": stub.endpoint, "account_name": "dummy", "account_key": b64encode(b"dummy").decode()}
    account = {"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": True}
    google = {"base_url": stub.endpoint, "service_account_key": json.dumps(account | {"gcs_base_url": stub.endpoint})}
    return {
        "s3": stub.settings,
        "az": {"url": "az://container/bodies", "options": azure},
        "gs": {"url": "gs://bucket/bodies", "options": google},
    }


@pytest.mark.full
@pytest.mark.parametrize("provider", ["s3", "az", "gs"])
async def test_each_provider_reports_a_missing_bucket_and_carries_a_body(tmp_path, stub, provider):
    stub.error = (404, "")
    with pytest.raises(ConfigurationError, match="the bucket does not exist"):
        await start(tmp_path, providers(stub)[provider])

    stub.error = None
    billing = Billing(tmp_path, providers(stub)[provider])
    async with billing.app, billing.running(relay=False):
        await billing.invoices.publish(invoice(1))
        await eventually(lambda: billing.handled == [invoice(1)])


async def test_denied_access_is_an_error_that_does_not_quote_the_response(tmp_path, stub):
    stub.error = (403, "<Error><Code>SignatureDoesNotMatch</Code><Request>token:hunter2</Request></Error>")
    with pytest.raises(NotPermitted, match="SignatureDoesNotMatch") as raised:
        await start(tmp_path, stub.settings)
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))


@pytest.mark.full
@pytest.mark.parametrize("status", [429, 503])
async def test_an_application_starts_during_an_outage_and_checks_once_for_all_topics(tmp_path, stub, caplog, status):
    stub.error = (status, "")
    billing = Billing(tmp_path, stub.settings)
    billing.app.topic("scans", Invoice, groups=["scans"], claim_check=ClaimCheck())

    async with billing.app:
        await billing.add(invoice(1))
    assert caplog.text.count("the object store is unavailable") == 1
