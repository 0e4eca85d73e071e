"""An embedded broker that stores messages durably in a SQLite file, for the processes of one machine."""
