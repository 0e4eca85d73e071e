"""docs/about/fault-injection.md is generated, and must match the recorded results."""

from tests.system.chaos.publishing import page


def test_the_published_page_is_up_to_date():
    assert page.PAGE.read_text() == page.render(), "run: make chaos-page"
