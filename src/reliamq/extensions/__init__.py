"""The extension point through which a feature plugs into an application. It is private.

A feature subclasses `Extension` in its own package, and `reliamq.app.features` lists it. The application calls the
feature through the hooks of `Extension`, and the feature calls the application through `AppContext`.

Retries, the inbox and acknowledgements are not extensions, because safety must not be removable.
"""

from reliamq.extensions.contexts import AppContext as AppContext, WorkerContext as WorkerContext
from reliamq.extensions.extension import Extension as Extension
from reliamq.handlers.parameters import Parameter as Parameter
from reliamq.monitoring import (
    DatabaseGauges as DatabaseGauges,
    Listener as Listener,
    PublishedBatch as PublishedBatch,
)
