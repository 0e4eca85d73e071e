"""Delays the packets to and from some ports of the sandbox's loopback interface, and records who closes connections.

The packets take a detour through a TUN device, because not every kernel has `netem`. Unlike a proxy, this also delays
the TCP handshake.
"""

import fcntl
import os
import re
import select
import struct
import time
from collections import deque
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from math import inf
from pathlib import Path

import psutil

from tests.system.chaos.infrastructure.commands import execute
from tests.system.scale.traffic import repeating

DEVICE = "slow"
TUNSETIFF = 0x400454CA
TUN_WITHOUT_HEADER = 0x1001
MAX_PACKET_BYTES = 65_535
FIN = 0x01
SYN = 0x02
RST = 0x04
CANCEL_REQUEST = struct.pack("!I", 80_877_102)
GREETING_BYTES = 1000

IDLE_SECONDS = 10
"""A pool may close a connection on which neither side has sent anything for this long."""

_ROUTING = f"""
    link set dev {DEVICE} mtu {MAX_PACKET_BYTES} txqueuelen 10000 up
    route add default dev {DEVICE} src 127.0.0.1 table 100
    rule add preference 200 lookup local
    rule delete preference 0
"""


@dataclass
class Connection:
    """One TCP connection. The times are on the monotonic clock.

    Attributes:
        is_lasting: Whether it was open long before the delay. Some jobs connect for each run.
        greeting: The first bytes from the client, which name the purpose of a new connection.
        ending: Its last bytes.
        answered_at: When the server last sent data.
        closed_at: When the client closed the connection, unless the server did so first.
    """

    port: int
    is_lasting: bool
    greeting: bytes = b""
    ending: bytes = b""
    answered_at: float = -inf
    closed_at: float | None = None
    is_closed: bool = False

    @property
    def was_closed_in_use(self):
        """Whether the client closed it although the server had just answered, or was about to."""
        return self.closed_at is not None and self.answered_at > self.closed_at - IDLE_SECONDS

    @property
    def is_cancel_request(self):
        """Whether a PostgreSQL client has opened it to cancel the statement of another connection."""
        return CANCEL_REQUEST in self.greeting[:32]

    @property
    def was_closed_before_answer(self):
        return self.closed_at is not None and self.answered_at > self.closed_at

    def describe(self):
        purpose = text_in(self.greeting).rpartition("connection_name")[2][:120]
        return f"a {'lasting' if self.is_lasting else 'new'} connection to port {self.port}: {purpose}"


def text_in(data):
    return b" ".join(re.findall(rb"[ -~]{4,}", data)).decode()


def client_ports():
    """Return the local ports of the open connections."""
    return {socket.laddr.port for socket in psutil.net_connections("tcp") if socket.status == psutil.CONN_ESTABLISHED}


class SlowLink:
    """There is one for each sandbox.

    Attributes:
        connections: Those that were used during the latest delay.
    """

    def __init__(self):
        self.connections = []
        self._by_ports = {}
        self._ports = ()
        self._lasting = ()
        self._delay = 0.0
        self._packets = deque()

        self._device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(self._device, TUNSETIFF, struct.pack("16sH", DEVICE.encode(), TUN_WITHOUT_HEADER))
        for interface in ("all", DEVICE):
            for name, value in {"route_localnet": "1", "accept_local": "1", "rp_filter": "0"}.items():
                Path(f"/proc/sys/net/ipv4/conf/{interface}/{name}").write_text(value)
        execute("ip", "-batch", "-", input=_ROUTING)

    @contextmanager
    def delaying(self, ports, seconds, lasting):
        """Add `seconds` to each round trip to these ports. `lasting` is an earlier result of `client_ports`."""
        self._lasting = lasting
        self.connections = []
        self._by_ports = {}
        self._ports = ports
        self._delay = seconds / 2

        with repeating(self._forward), ExitStack() as rules:
            for port in ports:
                for side in ("sport", "dport"):
                    rule = f"preference 100 iif lo ipproto tcp {side} {port} lookup 100".split()
                    execute("ip", "rule", "add", *rule)
                    rules.callback(execute, "ip", "rule", "delete", *rule)
            yield

        for _, packet in self._packets:
            os.write(self._device, packet)
        self._packets.clear()

    def _forward(self):
        while self._packets and self._packets[0][0] <= time.monotonic():
            os.write(self._device, self._packets.popleft()[1])

        left = self._packets[0][0] - time.monotonic() if self._packets else 0.1
        while select.select([self._device], [], [], max(0, left))[0]:
            packet = os.read(self._device, MAX_PACKET_BYTES)
            if packet[0] >> 4 == 4:  # the kernel also announces the device with IPv6
                self._packets.append((time.monotonic() + self._delay, packet))
                self._record(packet)
            left = 0
        return 0

    def _record(self, packet):
        segment = packet[4 * (packet[0] & 0x0F) :]
        source, destination, offset, flags = struct.unpack_from("!HH8xBB", segment)
        data = segment[4 * (offset >> 4) :]
        is_from_client = destination in self._ports
        ports = (source, destination) if is_from_client else (destination, source)

        connection = self._by_ports.get(ports)
        if connection is None or (is_from_client and flags & SYN and connection.is_closed):
            connection = Connection(ports[1], is_lasting=ports[0] in self._lasting and not flags & SYN)
            self._by_ports[ports] = connection
            self.connections.append(connection)

        if is_from_client:
            connection.greeting = (connection.greeting + data)[:GREETING_BYTES]
            connection.ending = (connection.ending + data)[-GREETING_BYTES:]
        elif data:
            connection.answered_at = time.monotonic()

        if flags & (FIN | RST) and not connection.is_closed:
            connection.is_closed = True
            connection.closed_at = time.monotonic() if is_from_client else None
