"""The command behind `make chaos-page`: publishes the latest results in build/chaos and build/release-check."""

from tests.system.chaos.clusters import BROKERS
from tests.system.chaos.publishing import page, records
from tests.system.chaos.runner import OUTPUT
from tests.system.release import results

for broker in BROKERS:
    records.update(broker, OUTPUT / broker)
results.publish(records.RELEASE_CHECK)

for path, template in page.TEMPLATES.items():
    path.write_text(page.render(template))
