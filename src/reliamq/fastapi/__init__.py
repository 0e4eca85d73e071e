"""reliamq in a FastAPI application: its lifespan, dependencies for endpoints, and `Depends` for handlers."""

from reliamq.web.extras import needing_extra

with needing_extra("fastapi"):
    from reliamq.fastapi.attachment import Attachment, attach
    from reliamq.fastapi.dependencies import LifespanState, Outbox, Publisher, Session, SyncOutbox, SyncSession

__all__ = ["Attachment", "LifespanState", "Outbox", "Publisher", "Session", "SyncOutbox", "SyncSession", "attach"]
