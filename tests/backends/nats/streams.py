"""Creates streams with nats-py on servers that earlier tests have used."""

import logging
from functools import partial

from nats.js.errors import ServerError

from reliamq.runtime.retrying import retry

logger = logging.getLogger(__name__)

STORE_NOT_CREATED = 10049


async def add_stream(jetstream, **config):
    """Create a stream, and retry if the server has just removed its parent directory.

    A server does that in the background after the last stream of an account was deleted, as it is between two tests.
    """
    return await retry(
        partial(jetstream.add_stream, **config),
        when=lambda error: isinstance(error, ServerError) and error.err_code == STORE_NOT_CREATED,
        on_retry=partial(logger.info, "cannot create the stream; retrying: %s"),
        max_wait=1.0,
    )
