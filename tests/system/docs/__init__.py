"""The programs, commands and settings of the manual run here."""
