class Router:
    """Keeps the shop in a database of its own, and says nothing about reliamq."""

    def db_for_read(self, model: type, **_: object) -> str | None:
        return "orders" if model._meta.app_label in ("shop", "trials") else None

    db_for_write = db_for_read
