"""What the modules for FastAPI, Litestar and Starlette share.  It imports none of these frameworks."""

from reliamq.web.sending import Outbox, Publisher, SyncOutbox
from reliamq.web.serving import Where

__all__ = ["Outbox", "Publisher", "SyncOutbox", "Where"]
