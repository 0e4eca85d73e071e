"""Classification of server errors, in the format of each version."""

from __future__ import annotations

import pytest
from redis.exceptions import MasterDownError, ResponseError, TryAgainError

from reliamq.spi import RejectionReason
from reliamq_redis.wire.errors import is_permission_error, is_slot_unavailable, may_have_moved, rejection_reason

REDIS_6 = "@user_script: 19: -"
CALL = "Error running script (call to f_0123abcd): @user_script:4: @user_script: 4: -"


@pytest.mark.parametrize("prefix", ["", REDIS_6, CALL])
def test_script_errors_are_classified_with_any_prefix(prefix: str) -> None:
    for text in (
        "NOREPLICAS Not enough good replicas to write.",
        "READONLY You can't write against a read only replica.",
    ):
        error = ResponseError(prefix + text)
        assert may_have_moved(error)
        assert rejection_reason(error) is RejectionReason.UNAVAILABLE
    full = ResponseError(prefix + "OOM command not allowed when used memory > 'maxmemory'.")
    assert rejection_reason(full) is RejectionReason.STORAGE_FULL
    assert rejection_reason(ResponseError(prefix + "WRONGTYPE Operation against a key")) is RejectionReason.INVALID
    assert is_permission_error(
        ResponseError(prefix + "The user executing the script can't run this command or subcommand")
    )


def test_cluster_errors_are_classified_with_and_without_their_own_classes() -> None:
    """The standalone client of redis-py 5 raises `ResponseError` for all of them."""
    texts = ("ASK 1 127.0.0.1:7000", "CLUSTERDOWN Hash slot not served", "TRYAGAIN Multiple keys request")
    for error in (*map(ResponseError, texts), MasterDownError("Link is down"), TryAgainError("Multiple keys request")):
        assert may_have_moved(error)
        assert is_slot_unavailable(error)
    assert not is_slot_unavailable(ResponseError("MOVED 1 127.0.0.1:7000"))
