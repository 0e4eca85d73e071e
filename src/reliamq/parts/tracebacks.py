"""Shortens a traceback for storage, and keeps the frames of the user's code for as long as possible."""

import re

__all__ = ["shortened"]

HEADER = "Traceback (most recent call last):"
OMISSION = "\n[...]\n"
MAX_MESSAGE_CHARACTERS = 500
_FRAME = re.compile(r'(^[ |+]*File ".*\n(?:[ |+]{4}.*\n){0,2})', re.MULTILINE)


def shortened(traceback: str, max_bytes: int) -> str:
    """Return a traceback whose UTF-8 has at most `max_bytes`.

    Long exception messages are cut first, such as SQL statements. Then the chained causes are removed, and last the
    middle of the stack. A handler's frames come early in the last traceback of a chain, and the error at its end.
    """
    text = traceback.encode(errors="backslashreplace").decode()
    if len(text.encode()) <= max_bytes:
        return text

    # Frames are at the odd indexes, and the texts between them at the even ones
    parts = _FRAME.split(text)
    if len(parts) == 1:
        return text.encode()[-max_bytes:].decode(errors="ignore")

    text = "".join(part if index % 2 else _cut_message(part) for index, part in enumerate(parts))
    if len(text.encode()) > max_bytes:
        text = text[max(0, text.rfind(HEADER)) :]

    encoded = text.encode()
    if len(encoded) <= max_bytes:
        return text

    head = (max_bytes - len(OMISSION)) // 2
    tail = max_bytes - len(OMISSION) - head
    if head <= 0:
        return ""
    return encoded[:head].decode(errors="ignore") + OMISSION + encoded[-tail:].decode(errors="ignore")


def _cut_message(text: str) -> str:
    if len(text) <= MAX_MESSAGE_CHARACTERS:
        return text

    half = MAX_MESSAGE_CHARACTERS // 2
    return text[:half] + OMISSION + text[-half:]
