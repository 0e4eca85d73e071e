"""The application object connects settings, broker, publisher, workers and relay.

The packages that it uses make sure that no message is lost or applied twice.
"""

from reliamq.app.application import Reliamq as Reliamq
from reliamq.app.pausing import Paused as Paused
from reliamq.app.status import Status as Status
