"""The state of a service's consumer groups, as the operator's commands have left it."""

from __future__ import annotations


class Groups:
    """Follows the commands that have succeeded.

    Attributes:
        paused: The groups that are paused, or may be after a restore.
        retired: The groups that are renamed or removed.
    """

    def __init__(self) -> None:
        self.paused: set[str] = set()
        self.retired: set[str] = set()
        self._ever_paused: set[str] = set()

    def note_command(self, words: list[str]) -> None:
        match words:
            case ["pause", group]:
                self.paused.add(group)
            case ["resume", group]:
                self.paused.discard(group)
            case ["groups", "remove", group]:
                self.retired.add(group)
            case ["groups", "restore", group]:
                self.retired.discard(group)
            case ["groups", "rename", old, new]:
                self.retired = (self.retired | {old}) - {new}
                self.paused = {new if group == old else group for group in self.paused}
        self._ever_paused |= self.paused

    def note_restore(self) -> None:
        self.paused |= self._ever_paused
