"""Receives messages for a group and runs their handlers.  Acknowledges a message only after its effect is durable."""

from reliamq.consuming.consumer import Consumer as Consumer
from reliamq.consuming.dead_letters import DeadLetterDesk as DeadLetterDesk
from reliamq.consuming.pipeline import Middleware as Middleware, Pipeline as Pipeline
