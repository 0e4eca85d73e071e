"""The view of all services, for the system page and `reliamq status --all`.

Each dashboard offers a summary of its service. `peers` reads those of the others, and `registry` reads the broker's
registrations. The rest does no I/O: `inventory` decides which services exist, and `assembly` combines them and their
problems from `reliamq.monitoring.assessment` into the `results`, which `diagram` draws.
"""
