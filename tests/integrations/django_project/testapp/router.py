class Router:
    """Routes the shop to a separate database, and has no rule for reliamq."""

    def db_for_read(self, model: type, **_: object) -> str | None:
        return "orders" if model._meta.app_label in ("shop", "testapp") else None

    db_for_write = db_for_read
