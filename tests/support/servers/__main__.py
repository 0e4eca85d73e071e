"""Controls the clusters `kafka`, `nats`, `rabbitmq`, `redis`, `valkey` and `apicurio`.

python -m tests.support.servers start [CLUSTER …]    start them; they run until they are stopped
python -m tests.support.servers stop [CLUSTER …]     stop them
python -m tests.support.servers run [--only CLUSTER] COMMAND …
                                                     run the command, with clusters that are started for it

python -m tests.support.servers CLUSTER list         list the servers that reliamq prove --kill-broker may kill
python -m tests.support.servers CLUSTER kill NAME    send SIGKILL
python -m tests.support.servers CLUSTER start NAME   start the server, and wait until its replicas are in sync
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor

from tests.support.servers.apicurio import Apicurio
from tests.support.servers.cluster import Cluster
from tests.support.servers.kafka import KafkaCluster
from tests.support.servers.nats import NatsCluster
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.servers.redis import RedisServers, ValkeyServers

Kind = type[Cluster]
KINDS: dict[str, Kind] = {
    kind.name: kind for kind in (KafkaCluster, NatsCluster, RabbitmqCluster, RedisServers, ValkeyServers, Apicurio)
}


def main() -> None:
    match sys.argv[1:]:
        case ["start", *names] if KINDS.keys() >= set(names):
            _start(_kinds(names))
        case ["stop", *names] if KINDS.keys() >= set(names):
            _stop(_kinds(names))
        case ["run", "--only", name, *command] if name in KINDS and command:
            sys.exit(_run([KINDS[name]], command))
        case ["run", *command] if command and command[0] != "--only":
            sys.exit(_run(KINDS.values(), command))
        case [name, *command] if name in KINDS:
            _control_server(KINDS[name], command)
        case _:
            sys.exit(__doc__)


def _kinds(names: Collection[str]) -> Collection[Kind]:
    return [KINDS[name] for name in names] or KINDS.values()


def _start(kinds: Collection[Kind]) -> None:
    with ThreadPoolExecutor() as pool:
        list(pool.map(_start_one, kinds))


def _start_one(kind: Kind) -> None:
    began = time.monotonic()
    url = kind.shared().url
    sys.stdout.write(f"{kind.name} runs at {url} ({time.monotonic() - began:.1f} s)\n")
    sys.stdout.flush()


def _stop(kinds: Collection[Kind]) -> None:
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda kind: kind.stop_shared(), kinds))


def _run(kinds: Collection[Kind], command: list[str]) -> int:
    ours = [kind for kind in kinds if not kind.runs()]
    try:
        _start(kinds)
        return subprocess.run(command).returncode
    finally:
        _stop(ours)


def _control_server(kind: Kind, command: list[str]) -> None:
    cluster = kind.prepared()
    servers = {str(number): server for number, server in enumerate(cluster.breakable, 1)}
    match command:
        case ["list"]:
            sys.stdout.write("".join(f"{name}\n" for name in servers))
        case ["kill", name] if name in servers:
            servers[name].kill()
        case ["start", name] if name in servers:
            servers[name].start()
            cluster.wait_until_healthy()
        case _:
            sys.exit(f"expected list, or kill or start with one of {', '.join(servers)}, but got: {' '.join(command)}")


if __name__ == "__main__":
    main()
