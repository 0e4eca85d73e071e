"""Takes a turn for each line of JSON on stdin, and answers with a line of JSON.

This process only imports libraries. It forks new processes for each turn, which therefore start quickly, and leave
nothing behind that could disturb another contestant's turn.
"""

from __future__ import annotations

import gc
import json
import logging
import os
import pkgutil
import sys

from benchmarks.job.turns import Turn, TurnWithKills
from benchmarks.job.workload import Load, Servers


def main(implementation: str) -> None:
    logging.basicConfig(level=logging.ERROR)
    answers = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # a library's output must not be mistaken for an answer

    job_class = pkgutil.resolve_name(implementation)
    gc.freeze()  # otherwise the first garbage collection in each child would copy all of this memory
    for line in sys.stdin:
        request = json.loads(line)
        job = job_class(Servers(**request["servers"]), **request["options"])
        load = Load(**request["load"])
        turn = (TurnWithKills if load.kills else Turn)(job, request["embedded"], load, request["seed"])
        print(json.dumps(turn.take()), file=answers, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
