"""The application object connects settings, broker, publisher, workers and relay.

The packages that it uses make sure that no message is lost or applied twice.
"""

from reliamq.app.application import Reliamq as Reliamq
from reliamq.monitoring.status import Status as Status
from reliamq.stores.pauses import Paused as Paused
