"""Defects of aiokafka's authentication."""

import logging
import ssl

import pytest
from aiokafka.abc import AbstractTokenProvider
from aiokafka.conn import create_conn
from aiokafka.errors import KafkaConnectionError
from aiokafka.protocol.metadata import MetadataRequest

from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.xdist_group("kafka"), pytest.mark.full]


async def connect(kafka, token):
    class Provider(AbstractTokenProvider):
        async def token(self):
            return token

    return await create_conn(
        "127.0.0.1",
        kafka.ports[0].expiring,
        security_protocol="SASL_SSL",
        ssl_context=ssl.create_default_context(cafile=kafka.certificate_authority),
        sasl_mechanism="OAUTHBEARER",
        sasl_oauth_token_provider=Provider(),
    )


async def test_a_rejected_token_is_taken_for_a_success(kafka):
    """`sasl.authenticate`"""
    connection = await connect(kafka, kafka.sign_token(600, aud="another service"))

    assert connection.connected()
    await connection.close()


async def test_a_session_is_not_renewed(kafka):
    """`connections.SaslConnection`"""
    connection = await connect(kafka, kafka.sign_token(600))

    async def is_disconnected():
        try:
            await connection.send(MetadataRequest([]))
        except KafkaConnectionError:
            return True
        return False

    await eventually(is_disconnected)
    await connection.close()


async def test_the_debug_log_contains_the_secret(kafka, caplog, monkeypatch):
    """`diagnosis._WithoutPasswords`"""
    monkeypatch.setattr(logging.getLogger("aiokafka.conn"), "filters", [])

    with caplog.at_level(logging.DEBUG, "aiokafka.conn"):
        connection = await connect(kafka, "t0ken")
        await connection.close()

    assert "t0ken" in caplog.text
