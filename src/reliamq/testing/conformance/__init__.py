"""The conformance suite, which tests every promise that a backend makes. Run it from your own test module:

    from reliamq.testing.conformance import *

    @pytest.fixture
    def make_backend():
        return lambda: MyBackend("mybroker://localhost")

Each call of the returned function must create a new backend object for the same broker. Some tests start another
process, which opens the backend by its URL as an application does, so the backend's plugin must be installed. If
`Backend.url` is not enough to connect, add a `backend_url` fixture that returns the complete URL, including ports.
"""

from reliamq.testing.conformance._optional.checkpoints import *  # noqa: F403  # the importer collects the tests
from reliamq.testing.conformance._optional.groups import *  # noqa: F403  # as above
from reliamq.testing.conformance._optional.identity import *  # noqa: F403  # as above
from reliamq.testing.conformance._optional.limits import *  # noqa: F403  # as above
from reliamq.testing.conformance._optional.metadata import *  # noqa: F403  # as above
from reliamq.testing.conformance._optional.partitions import *  # noqa: F403  # as above
from reliamq.testing.conformance._optional.pending import *  # noqa: F403  # as above
from reliamq.testing.conformance.consuming import *  # noqa: F403  # as above
from reliamq.testing.conformance.dead_letters import *  # noqa: F403  # as above
from reliamq.testing.conformance.network import *  # noqa: F403  # as above
from reliamq.testing.conformance.publishing import *  # noqa: F403  # as above
from reliamq.testing.conformance.restoring import *  # noqa: F403  # as above
from reliamq.testing.conformance.retrying import *  # noqa: F403  # as above
from reliamq.testing.conformance.status import *  # noqa: F403  # as above
from reliamq.testing.conformance.storage import *  # noqa: F403  # as above
from reliamq.testing.plugin import *  # noqa: F403  # the fixtures
