"""Lets one application use several brokers.  A broker that is away stops only its own topics.

:class:`Brokers` is a backend that passes each topic on to the backend of the topic's broker.  An application has it
only if the setting ``brokers`` is not empty.
"""

from reliamq.app.brokers.backend import Brokers as Brokers, backend_of as backend_of, each_backend as each_backend
from reliamq.app.brokers.broker import Broker as Broker
from reliamq.app.brokers.routes import check_names as check_names
