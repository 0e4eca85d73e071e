"""Prints how one version of reliamq reads the offset and metadata of a Kafka commit, given as JSON on stdin."""

import json
import sys

from reliamq_kafka.wire.progress import decode

if __name__ == "__main__":
    progress = decode(*json.load(sys.stdin))
    failures = [[offset, attempts.failures] for offset, attempts in progress.attempts.items()]
    json.dump([progress.offset, progress.known, progress.limit, list(progress.unfinished), failures], sys.stdout)
