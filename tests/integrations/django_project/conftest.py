from tests.support.django_fixtures import project as project

collect_ignore = ["trials"]  # ``manage.py test`` runs those
