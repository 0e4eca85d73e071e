from tests.support.local_app import app as app, broker as broker
