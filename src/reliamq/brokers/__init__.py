"""Lets one application use several brokers.  A broker that is away stops only its own topics.

`Brokers` is a backend that passes each topic on to the backend of the topic's broker.  An application has it
only if the setting `brokers` is not empty.
"""

from reliamq.brokers.broker import Broker as Broker
from reliamq.brokers.multi import Brokers as Brokers, backend_of as backend_of, each_backend as each_backend
from reliamq.brokers.routes import check_names as check_names
