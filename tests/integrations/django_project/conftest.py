from tests.support.django_fixtures import project as project

collect_ignore = ["testapp"]  # `manage.py test` runs these tests
