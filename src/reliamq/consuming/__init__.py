"""Receives messages for a consumer group, runs their handlers, and acknowledges only after the effect is durable."""

lazy from reliamq.consuming.consumer import Consumer as Consumer
lazy from reliamq.consuming.dead_letters import DeadLetterDesk as DeadLetterDesk
lazy from reliamq.consuming.pipeline import Middleware as Middleware, Pipeline as Pipeline
