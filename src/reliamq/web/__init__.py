"""Code shared by the FastAPI, Litestar and Starlette integrations. It imports none of these frameworks."""

from reliamq.web.lifespan import Where
from reliamq.web.producers import Outbox, Publisher, SyncOutbox

__all__ = ["Outbox", "Publisher", "SyncOutbox", "Where"]
