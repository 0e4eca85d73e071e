"""A wrong outage or rate is refused with an error that names the field."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from reliamq import ConfigurationError, Outage, Rate, Reliamq
from reliamq.settings import Settings
from tests.core.outages.conftest import Parcel, parcels


async def ship(parcel: Parcel) -> None:
    pass


def register(app: Reliamq | None = None, **options: Any) -> None:
    (app or Reliamq()).handler(parcels(), group="shipping", effects="repeatable", **options)(ship)


@pytest.mark.parametrize(
    ("make", "arguments", "said"),
    [
        (Outage, {"on": ()}, "Outage: on must be an exception class"),
        (Outage, {"on": [OSError]}, "Outage: on must be an exception class"),
        (Outage, {"on": OSError()}, "Outage: on must be an exception class"),
        (Outage, {"on": KeyboardInterrupt}, "Outage: on must be an exception class"),
        (Outage, {"on": OSError, "after": 0}, "Outage: after must be at least 1"),
        (Outage, {"on": OSError, "pause": 5}, "Outage: pause must be a timedelta"),
        (Outage, {"on": OSError, "pause": timedelta(hours=1)}, "Outage: longest_pause must be from pause=1:00:00"),
        (Outage, {"on": OSError, "longest_pause": timedelta.max}, "Outage: longest_pause must be .* a day"),
        (Outage, {"on": OSError, "patience": None}, "Outage: patience must be a timedelta"),
        (Rate, {"calls": 0}, "Rate: calls must be at least 1"),
        (Rate, {"calls": "100/m"}, "Rate: calls must be a whole number"),
        (Rate, {"calls": 10**400}, "Rate: calls must be at most"),
        (Rate, {"calls": 1, "per": timedelta(0)}, "Rate: per must be longer than nothing"),
        (Rate, {"calls": 1, "per": timedelta(days=2)}, "Rate: per must be a day at most"),
        (register, {"outage": OSError}, "ship: outage must be an Outage"),
        (register, {"rate": 100}, "ship: rate must be a Rate"),
    ],
)
def test_a_wrong_argument_is_named(make: Callable[..., object], arguments: dict[str, object], said: str) -> None:
    with pytest.raises(ConfigurationError, match=said):
        make(**arguments)


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("tenants", "said"), [(None, "rate of handler .*ship needs a database"), (list, "each tenant")]
)
async def test_a_rate_is_refused_at_the_start_without_one_database(tenants: Any, said: str) -> None:
    app = Reliamq(Settings(broker="memory://refused"), tenants=tenants)
    register(app, rate=Rate(100))
    with pytest.raises(ConfigurationError, match=said):
        async with app:
            pass
