"""Runs an application's housekeeping as named periodic jobs. `docs/internals/control-plane.md` lists them.

Whatever a message depends on, such as a lease, a checkpoint or a route, is not a job, and has its own connections.
"""

from reliamq.maintenance.job import Job as Job, JobRun as JobRun
from reliamq.maintenance.runner import MaintenanceRunner as MaintenanceRunner
