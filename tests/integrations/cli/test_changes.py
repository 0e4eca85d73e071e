"""`reliamq repartition` and `reliamq forget-broker`, and a migration in `reliamq status`."""

import json

import pytest

pytestmark = pytest.mark.usefixtures("initialized")

MIGRATING = {"RELIAMQ_BROKER": "embedded:///new.db", "RELIAMQ_PREVIOUS_BROKER": "embedded:///broker.db"}
ORDER = '{"number": 1}\n'


@pytest.mark.full
def test_the_status_says_what_a_migration_is_waiting_for(run):
    text = run("status", "orders:app", env=MIGRATING).stdout
    migration = json.loads(run("status", "orders:app", "--json", env=MIGRATING).stdout)["migration"]

    assert "waiting: no worker or relay is running with both settings" in text
    assert "previous_broker is still needed" in text
    assert migration["topics"]["orders"]["state"] == "waiting"
    assert migration["is_complete"] is False


@pytest.mark.full
@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["refunds"], "has no topic 'refunds'"),
        (["orders"], "has no option partitions=; add it, or pass --partitions"),
        (["orders", "--partitions", "16"], "backend 'embedded' has no partitions"),
    ],
)
def test_an_impossible_repartition_names_its_cause(run, arguments, error):
    result = run("repartition", "orders:app", *arguments)

    assert result.returncode == 2
    assert error in result.stderr


def test_forgetting_a_lost_broker_lets_its_topics_be_published_again(run):
    assert run("publish", "orders:app", "orders", "--file", "-", input=ORDER, env=MIGRATING).returncode == 0
    only_new = {"RELIAMQ_BROKER": "embedded:///new.db"}

    assert "topic orders: it has moved to embedded:///" in run("status", "orders:app", env=only_new).stdout

    preview = run("forget-broker", "orders:app", "--dry-run", env=only_new)
    assert "topic 'orders' is published on embedded:///" in preview.stdout
    assert run("forget-broker", "orders:app", input="n\n", env=only_new).returncode == 1
    assert run("forget-broker", "orders:app", "--dry-run", env=only_new).stdout == preview.stdout

    assert run("forget-broker", "orders:app", "--yes", env=only_new).returncode == 0

    assert run("publish", "orders:app", "orders", "--file", "-", input=ORDER, env=only_new).returncode == 0
    assert run("forget-broker", "orders:app", env=only_new).stdout == "there is no former broker to forget\n"


def test_a_broker_is_not_forgotten_during_a_migration(run):
    result = run("forget-broker", "orders:app", "--yes", env=MIGRATING)

    assert result.returncode == 2
    assert "previous_broker is set" in result.stderr
