"""Creates streams with nats-py on servers that earlier tests have used."""

from nats.js.errors import ServerError

STORE_NOT_CREATED = 10049
RETRIES = 4


async def add_stream(jetstream, **config):
    """Create a stream, and retry if the server has just removed its parent directory.

    A server does that in the background after the last stream of an account was deleted, as it is between two tests.
    """
    for _ in range(RETRIES):
        try:
            return await jetstream.add_stream(**config)
        except ServerError as error:
            if error.err_code != STORE_NOT_CREATED:
                raise

    return await jetstream.add_stream(**config)
