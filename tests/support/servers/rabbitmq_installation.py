"""Locates RabbitMQ and Erlang, in the layout of conda-forge, Homebrew or the generic Unix package."""

from __future__ import annotations

import os
import secrets
from pathlib import Path

from tests.support.installing.cache import InstallationError
from tests.support.installing.programs import program

__all__ = ["Installation", "write_home"]

PLUGINS = ("rabbitmq_management", "rabbitmq_management_agent", "rabbitmq_prelaunch", "rabbitmq_web_dispatch")


class Installation:
    """Links to RabbitMQ without its unused plugins.

    Erlang searches every plugin's folder for each module, so this halves the startup time of a node.

    Args:
        folder: Has the links.
    """

    def __init__(self, folder: Path) -> None:
        self.scripts = folder / "sbin"
        self.erlang = folder / "erlang"
        self._folder = folder

    def link(self, package: str) -> None:
        """Create the links to a package, which is installed if necessary."""
        home = Path(program("rabbitmq-server", package)).resolve().parents[1]
        if not (home / "plugins").is_dir():
            raise InstallationError(
                f"'rabbitmq-server' in {home} is a wrapper. Put the folder with RabbitMQ's own scripts first on the "
                f"PATH (/usr/lib/rabbitmq/bin on Debian), or remove '{package}' from FROM_PATH."
            )

        (self._folder / "plugins").mkdir(parents=True)
        for plugin in (home / "plugins").iterdir():
            name = plugin.name.partition("-")[0]
            if name in PLUGINS or not name.startswith("rabbitmq_"):
                (self._folder / "plugins" / plugin.name).symlink_to(plugin)

        has_wrappers = (home / "libexec" / "rabbitmq-env").exists()  # Homebrew moves the scripts that it wraps
        self.scripts.symlink_to(home / ("libexec" if has_wrappers else "sbin"))
        (self._folder / "escript").symlink_to(home / "escript")
        self.erlang.symlink_to(Path(program("erl", package)).resolve().parent)

    def environment(self, *, home: Path, folder: Path, data: Path) -> dict[str, str]:
        """Return the variables that keep a node away from the system's configuration and data.

        Args:
            home: Has the files of `write_home`.
            folder: Has the node's `rabbitmq.conf`.
            data: The node's data directory.
        """
        return {
            "PATH": os.pathsep.join([str(self.erlang.resolve()), *os.get_exec_path()]),
            "HOME": str(home),
            "RUNNING_UNDER_SYSTEMD": "true",  # the script is replaced by the Erlang VM, which then gets the signals
            "RABBITMQ_SCRIPTS_DIR": str(self.scripts),
            "RABBITMQ_CONF_ENV_FILE": os.devnull,
            "RABBITMQ_CONFIG_FILE": str(folder / "rabbitmq"),
            "RABBITMQ_CONFIG_FILES": str(folder / "conf.d"),
            "RABBITMQ_ADVANCED_CONFIG_FILE": str(folder / "advanced.config"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(home / "enabled_plugins"),
            "RABBITMQ_MNESIA_BASE": str(data),
            "RABBITMQ_LOG_BASE": str(folder),
            "RABBITMQ_SCHEDULER_BIND_TYPE": "u",  # otherwise, every node binds its only scheduler to the first core
        }


def write_home(home: Path, cookie: str | None = None) -> None:
    """Write the list of plugins, and the cookie with which the nodes authenticate each other."""
    (home / "enabled_plugins").write_text("[rabbitmq_management].\n")
    (home / ".erlang.cookie").write_text(cookie or secrets.token_hex(20))
    (home / ".erlang.cookie").chmod(0o400)
