"""SQL text that every driver must refuse in a handler, for the tests of sessions, native drivers and Django."""

ON_EVERY_DATABASE = [
    "SELECT 1; COMMIT",
    "SELECT ';' /* ' */; commit;",
    "SELECT 1; ROLLBACK",
    "SELECT 1;\n-- now\nBEGIN",
]
EARLY_COMMITS = {
    "sqlite": ON_EVERY_DATABASE,
    "postgresql": [
        *ON_EVERY_DATABASE,
        "/* /* */ */ END",
        "SELECT $$'$$; COMMIT AND CHAIN",
        "PREPARE TRANSACTION 'half'",
    ],
    "mysql": [*ON_EVERY_DATABASE, "SET autocommit = 1", "ANALYZE TABLE missing", r"SELECT '\''; DROP TABLE missing"],
}
