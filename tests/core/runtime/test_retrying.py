"""The retry loop, the restart delay and the log throttle that all packages use."""

import anyio
import pytest

from reliamq.runtime.backoff import RestartDelay
from reliamq.runtime.log_throttle import MAX_KEYS, LogThrottle
from reliamq.runtime.retrying import retry

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("virtual_time")]


async def test_the_last_attempt_starts_at_the_deadline_and_is_not_interrupted() -> None:
    started = anyio.current_time()
    attempts = []

    async def fail() -> None:
        attempts.append(anyio.current_time() - started)
        await anyio.sleep(1)
        raise OSError(f"attempt {len(attempts)}")

    with pytest.raises(OSError, match="attempt 3"):
        await retry(fail, when=lambda error: True, on_retry=lambda error: 20, max_wait=30)

    assert attempts == pytest.approx([0, 21, 30], abs=0.1)


async def test_a_stable_run_resets_the_restart_delay() -> None:
    delay = RestartDelay()
    delays = [delay.after(uptime=1) for _ in range(10)]

    assert 15 <= delays[-1] <= 30
    assert 0.5 <= delay.after(uptime=11) <= 1


async def test_each_key_is_throttled_and_counted_separately() -> None:
    throttle = LogThrottle(60)
    assert [throttle.admit(key) for key in "aaba"] == [1, 0, 1, 0]

    await anyio.sleep(61)
    assert [throttle.admit(key) for key in "aba"] == [3, 1, 0]


async def test_a_throttle_forgets_old_keys_instead_of_suppressing_new_ones() -> None:
    throttle = LogThrottle(60)

    assert all(throttle.admit(key) for key in [*range(MAX_KEYS + 1), 0])
