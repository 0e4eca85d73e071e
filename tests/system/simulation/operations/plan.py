"""Chooses the operator's actions for a seed."""

from __future__ import annotations

import random
from typing import NamedTuple

from tests.system.simulation.operations.applications import BILLING, SHOP

WEIGHTS = {
    "deploy": 3,
    "rename": 3,
    "remove": 2,
    "pause": 2,
    "repartition": 2,
    "migrate": 2,
    "restore": 3,
    "repair": 1,
    "stray": 2,
    "roll_back": 1,
    "resume": 1,
    "canary": 2,
}
CHANGES = ("deploy", "rename", "remove", "repartition", "migrate")
SEQUELS = {
    **dict.fromkeys(CHANGES, ("roll_back",)),
    "roll_back": ("resume", "resume", "deploy"),
    "pause": ("resume", *CHANGES),
    "resume": ("deploy",),
}
"""What often comes next in the same service. Uniform choices would rarely produce these sequences."""


class Step(NamedTuple):
    action: str
    service: str


def choose_steps(seed: int) -> list[Step]:
    generator = random.Random(f"plan {seed}")
    count = generator.randint(3, 6)
    steps: list[Step] = []

    while len(steps) < count:
        if steps and steps[-1].action in SEQUELS and generator.random() < 0.5:
            action = generator.choice(SEQUELS[steps[-1].action])
            service = steps[-1].service
        else:
            (action,) = generator.choices(list(WEIGHTS), list(WEIGHTS.values()))
            service = generator.choice([SHOP, BILLING, BILLING])

        if action != "roll_back" or any(step.action in CHANGES and step.service == service for step in steps):
            steps.append(Step(action, BILLING if action in ("remove", "canary") else service))
    return steps
