"""Reports what a change of the application has left behind."""

from __future__ import annotations

from collections.abc import Iterable

from reliamq.deployment.state.checks.partitions import PartitionCheck
from reliamq.deployment.state.layout import Layout
from reliamq.extensions import AppContext, Extension
from reliamq.monitoring import Check, CheckContext
lazy from reliamq.deployment.state.checks.suite import list_checks

__all__ = ["DeploymentStateExtension"]


class DeploymentStateExtension(Extension):
    """Compares the deployment state with the application. `reliamq.deployment.state.startup` records that state."""

    def __init__(self, app: AppContext) -> None:
        self._app = app
        self._partitions = PartitionCheck()

    def checks(self, context: CheckContext) -> Iterable[Check]:
        return list_checks(Layout(self._app), context, self._partitions)
