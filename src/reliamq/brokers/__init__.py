"""Connects an application to one broker or to several, behind the common interface `Brokers`.

`opening` decides when an application waits for a broker that is unavailable.
"""

from reliamq.brokers.availability import open_when_available as open_when_available
from reliamq.brokers.contract import (
    Brokers as Brokers,
    OpenPublisher as OpenPublisher,
    TopicPublisher as TopicPublisher,
)
from reliamq.brokers.external import (
    is_external as is_external,
    specs_for as specs_for,
    with_external_topics as with_external_topics,
)
from reliamq.brokers.factory import brokers_of as brokers_of, create_backend as create_backend
from reliamq.brokers.open_files import check_open_file_limit as check_open_file_limit
from reliamq.brokers.opening import BrokerConnections as BrokerConnections
from reliamq.brokers.routes import check_broker_names as check_broker_names
from reliamq.brokers.status import open_group_reader as open_group_reader
