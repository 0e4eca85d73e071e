"""Cron schedules. Each run of a scheduled function is a message that goes through the outbox.

Only `reliamq.schedules.adding` loads SQLAlchemy.
"""

from reliamq.schedules.functions import effects_for as effects_for, taking_the_run as taking_the_run
from reliamq.schedules.schedule import Missed as Missed, Schedule as Schedule, ScheduledRun as ScheduledRun
from reliamq.schedules.times import Times as Times
