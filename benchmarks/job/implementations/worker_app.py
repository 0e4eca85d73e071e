"""The application that `reliamq run` loads when the job has separate worker processes."""

import os

from benchmarks.job.implementations.reliamq import apply_with_session, create_app
from benchmarks.job.workload import Servers

servers = Servers(os.environ["BENCH_DATABASE"], os.environ["BENCH_BROKER"], os.environ["BENCH_TOPIC"])
app, orders = create_app(servers, apply_with_session)
