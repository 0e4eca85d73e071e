"""Lists and deletes consumer groups, whichever service declared them."""
