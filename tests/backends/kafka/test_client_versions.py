"""The backend installs without a compiler on each listed Python, and works with each supported aiokafka."""

import os
import re
import subprocess
import sys
from io import BytesIO

import pytest

from reliamq_kafka.wire.flexible import NoTags
from tests import ROOT
from tests.support.installing import run_installer
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.system.upgrade.released import OLD_KAFKA_CLIENT, released_clients

PROJECT = ROOT / "pyproject.toml"
FLEXIBLE_REQUESTS = """
import asyncio, sys, aiokafka
from reliamq_kafka.settings import read_settings
from reliamq_kafka.wire.admin import group_id, open_admin

async def main(url, topic):
    async with open_admin(read_settings(url, {})) as admin:
        access, _ = await admin.describe_access([topic])
        commits = await admin.commits(group_id(topic, "g"), topic, [0], stable=True)
    print(aiokafka.__version__, access[topic].partitions, len(access[topic].id), commits)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.full("kafka")
@pytest.mark.parametrize("python", re.findall(r"Python :: (3\.\d+)", PROJECT.read_text()))
def test_the_extra_resolves_from_wheels(python):
    resolve = [sys.executable, "-m", "uv", "pip", "compile", PROJECT, "--extra", "kafka", "--only-binary", ":all:"]

    run_installer(f"wheels for Python {python}", [*resolve, "--python", sys.executable, "--python-version", python])


@pytest.mark.full
@pytest.mark.xdist_group("kafka")
def test_the_flexible_requests_work_with_the_oldest_client(anyio_backend, kafka, topic):
    output = subprocess.check_output(
        [sys.executable, "-c", FLEXIBLE_REQUESTS, kafka.url, topic],
        env={**os.environ, "PYTHONPATH": str(released_clients(OLD_KAFKA_CLIENT))},
        text=True,
        timeout=PROGRAM_TIMEOUT_SECONDS,
    )

    assert output.strip() == "0.14.0 3 32 {0: (0, '')}"


def test_the_tagged_fields_of_a_newer_broker_are_skipped():
    data = BytesIO(b"\x02" + b"\x00\x03one" + b"\x90\x4e\x03two" + b"rest")

    NoTags.decode(data)

    assert data.read() == b"rest"
