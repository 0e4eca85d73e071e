"""Imitates the permission checks of RabbitMQ 4.2.6 and newer, which conda-forge does not have.

A passive declare needs `configure` in 4.2.6 and 4.3.0, and any permission on the name in later versions. If the user
lacks it, the request is sent as a regular declaration, which the server refuses with the same error.
"""

import re
from functools import cache

import aiormq
import pytest
from pamqp.commands import Exchange, Queue

from reliamq_rabbitmq.wire.channel import Channel
from reliamq_rabbitmq.wire.client import Connection
from tests.support.servers.rabbitmq import RabbitmqCluster

SUFFICIENT_PERMISSIONS = {"4.2.6": ["configure"], "4.2.7": ["configure", "write", "read"]}


def imitate_version(version: str, rabbitmq: RabbitmqCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the server behave like this version for the connections of this process."""
    rpc = aiormq.Channel.rpc
    pipeline = Channel.pipeline
    connect = Connection.connect

    @cache
    def patterns_of(user: str) -> list[str]:
        permissions = rabbitmq.call(f"permissions/{rabbitmq.virtual_host}/{user}")
        return [permissions[kind] for kind in SUFFICIENT_PERMISSIONS[version]]

    def checked(channel, frame):
        if isinstance(frame, Exchange.Declare | Queue.Declare) and frame.passive:
            name = frame.queue if isinstance(frame, Queue.Declare) else frame.exchange
            frame.passive = any(re.search(pattern, name) for pattern in patterns_of(channel.connection.url.raw_user))
        return frame

    def checked_rpc(channel, frame, *arguments, **options):
        return rpc(channel, checked(channel, frame), *arguments, **options)

    def checked_pipeline(channel, frames, seconds):
        return pipeline(channel, [checked(channel, frame) for frame in frames], seconds)

    async def connect_to_version(connection: Connection) -> None:
        await connect(connection)
        connection.underlying.server_properties["version"] = version

    monkeypatch.setattr(aiormq.Channel, "rpc", checked_rpc)
    monkeypatch.setattr(Connection, "connect", connect_to_version)
    monkeypatch.setattr(Channel, "pipeline", checked_pipeline)
