"""Receives messages for a consumer group, runs their handlers, and acknowledges only after the effect is durable."""

from reliamq.consuming.consumer import Consumer as Consumer
from reliamq.consuming.dead_letters import DeadLetterDesk as DeadLetterDesk
from reliamq.consuming.pipeline import Middleware as Middleware, Pipeline as Pipeline
