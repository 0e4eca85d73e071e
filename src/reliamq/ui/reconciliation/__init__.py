"""Lists the missing, unknown and diverged messages of this publisher, repairs them, and verifies the repair."""

from reliamq.ui.reconciliation.cache import CheckCache, CheckParams
from reliamq.ui.reconciliation.preview import RepairOrder, RepairPreview, preview_repair
from reliamq.ui.reconciliation.repair import RepairJob, start_repair
from reliamq.ui.reconciliation.report import ReconciliationReport, ReportParams, build_report
from reliamq.ui.reconciliation.review import ReviewJob, ReviewOrder, start_review

__all__ = [
    "CheckCache",
    "CheckParams",
    "ReconciliationReport",
    "RepairJob",
    "RepairOrder",
    "RepairPreview",
    "ReportParams",
    "ReviewJob",
    "ReviewOrder",
    "build_report",
    "preview_repair",
    "start_repair",
    "start_review",
]
