import pytest

from tests.support.broker_app import Broker
from tests.support.brokers import ON, broker_params, topic as topic


@pytest.fixture(params=broker_params(*ON))
def broker(request: pytest.FixtureRequest) -> Broker:
    """Each networked broker, with timeouts that a busy machine does not exceed."""
    return ON[request.param](request.getfixturevalue(request.param)).with_long_timeouts()


@pytest.fixture(params=broker_params(*ON))
def short_timeout_broker(request: pytest.FixtureRequest) -> Broker:
    """Each networked broker, with timeouts that detect a killed consumer soon."""
    return ON[request.param](request.getfixturevalue(request.param))
