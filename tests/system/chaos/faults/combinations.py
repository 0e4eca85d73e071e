"""Seeded combinations: a fault of a worker and one of a relay, and during both a fault of each server."""

import time

from tests.system.chaos.faults.definition import BROKER, CATALOG, DATABASE, Expectation, fault

COMBINATIONS = 2


def random_combination(scene):
    worker, relay, *servers = (_choose(scene, target) for target in ("worker", "relay", BROKER, DATABASE))
    scene.random.shuffle(servers)
    servers = [chosen for chosen in servers if chosen]
    pauses = [scene.random.uniform(0, 8) for _ in servers]
    scene.details = " + ".join(chosen.name for chosen in [relay, worker, *servers])
    scene.note(scene.details)

    # The relay comes first: finding one with a claim needs messages that flow.
    with relay.inject(scene), worker.inject(scene):
        for server, seconds in zip(servers, pauses, strict=True):
            scene.note(f"{server.name} starts")
            with server.inject(scene):
                time.sleep(seconds)
            scene.note(f"{server.name} is healed")
        yield Expectation(seconds=5)


def _choose(scene, target):
    names = [name for name, candidate in CATALOG.items() if candidate.target == target]
    applicable = [name for name in names if name not in scene.not_applicable]
    return CATALOG[scene.random.choice(applicable)] if applicable else None


for number in range(1, COMBINATIONS + 1):
    fault(f"random-{number}", f"Random combination {number}", target="several")(random_combination)
