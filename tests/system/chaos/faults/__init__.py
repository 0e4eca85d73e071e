"""The faults. Importing a module registers its faults in ``CATALOG``."""

from tests.system.chaos.faults import partitions, pauses, servers, data_loss, combinations  # noqa: F401, I001
from tests.system.chaos.faults.definition import CATALOG

__all__ = ["CATALOG"]
