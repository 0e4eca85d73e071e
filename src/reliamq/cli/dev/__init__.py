"""`reliamq dev`: runs the worker, the relay and the dashboard, and reloads them when a file changes.

There are two processes. The reloader (`reloader`) watches the files and owns the dashboard's port. It never imports the
application, so it survives any error in it. The application process (`process`) is replaced on every change, with the
same graceful shutdown as in a deployment.
"""

from reliamq.cli.dev.command import dev

__all__ = ["dev"]
