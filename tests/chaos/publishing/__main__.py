"""The command behind `make chaos-page`: publishes the latest results in build/chaos."""

from tests.chaos.clusters import BROKERS
from tests.chaos.publishing import page, records
from tests.chaos.runner import OUTPUT

for broker in BROKERS:
    records.update(broker, OUTPUT / broker)
page.PAGE.write_text(page.render())
