"""Other libraries as contestants.  Each module is imported only for its turn, because its library may be missing."""
