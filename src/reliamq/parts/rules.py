"""The rules of an audit, as data, and the code that applies them to the settings of a broker.

A rule says what a setting must be, how messages get lost otherwise, and what to do.  The code rates a fault by the
durability that the topics need, reports a fault of several servers once, and reports what could not be read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from reliamq.spi.durability import Durability, Finding, Severity

__all__ = ["MILDER", "Audit", "Rule", "names_of"]

SHOWN = 4
"""Names in one finding; the others are counted."""
MILDER = {Severity.LOSES: Severity.RISKS, Severity.RISKS: Severity.NOTE}
Things = Mapping[str, Mapping[str, object]]
"""Servers, queues or partitions by their names, with the values of each by the names of settings."""


@dataclass(frozen=True, slots=True)
class Rule:
    """Says what the value of one setting must be, so that no messages are lost.

    safe: the allowed text, or a tuple of allowed texts (case is ignored).  A number is the minimum.  A function
        returns whether a value is safe.
    why: how messages get lost with any other value.
    fix: a command or a sentence that says how to mend it.  Names in braces are filled in from `Audit.words`.
        `Audit.check` also fills in `{name}` (the server or queue) and `{found}` (the unsafe value).
    severity: how bad an unsafe value is if a topic asks for the durability `needed_for` or a higher one.  Otherwise
        the finding is one step milder.
    required: the safe value in words.  If empty, it is made from `safe`.  It must be given if `safe` is a function.
    passing: True if an unsafe value is usually temporary, for example until a server has caught up.  An application
        that starts waits for the value to become safe.
    """

    setting: str
    safe: str | tuple[str, ...] | int | Callable[[Any], bool]
    why: str
    fix: str
    severity: Severity = Severity.LOSES
    needed_for: Durability = Durability.FSYNCED
    required: str = ""
    passing: bool = False

    def is_kept(self, found: object) -> bool:
        """Return whether a value that was found on the broker is safe."""
        if callable(self.safe):
            return self.safe(found)
        if isinstance(self.safe, int):
            text = str(found)
            return text.removeprefix("-").isdigit() and int(text) >= self.safe
        safe = (self.safe,) if isinstance(self.safe, str) else self.safe
        return _text(found).casefold() in map(str.casefold, safe)

    @property
    def wanted(self) -> str:
        """The safe value, in words."""
        if self.required or callable(self.safe):
            return self.required
        if isinstance(self.safe, int):
            return f"at least {self.safe}"
        return self.safe if isinstance(self.safe, str) else " or ".join(self.safe)


class Audit:
    """Applies rules to the settings of a broker and collects the findings.

    durability: the highest durability that the audited topics ask for.
    words: the texts that replace names in braces in a `fix`: `cli="redis-cli -c"` replaces `{cli}`.
    """

    def __init__(self, durability: Durability, **words: str) -> None:
        self.durability, self.words = durability, words
        self.findings: list[Finding] = []

    def check(self, rules: Iterable[Rule], things: Things, *, kind: str = "", of: str = "", untold: str = "") -> None:
        """Check the settings of several things, such as all servers.  Things with the same fault share one finding.

        If a setting breaks several rules, only the first one counts, so the worst must come first.
        things: the settings of each thing, by its name.  kind: what the things are, such as `queue`.
        of: the subject that the findings name, such as `topic orders`; empty: they name the things themselves.
        untold: the `fix` for settings that the broker does not tell (None, or missing); empty: they are no finding.
        """
        judged: set[tuple[str, str]] = set()
        silent: dict[str, None] = {}
        for rule in rules:
            alike: dict[str, list[str]] = {}
            for name, values in things.items():
                found = values.get(rule.setting)
                if found is None:
                    silent[rule.setting] = None
                elif (name, rule.setting) not in judged and not rule.is_kept(found):
                    judged.add((name, rule.setting))
                    alike.setdefault(_text(found), []).append(name)
            for text, names in alike.items():
                self._add(rule, text, names, kind=kind, of=of, alone=len(things) == 1)
        if silent and untold:
            self.unseen(of or f"{kind}s", "settings", f"not told: {', '.join(silent)}", untold)

    def _add(self, rule: Rule, found: str, names: Sequence[str], *, kind: str, of: str, alone: bool) -> None:
        those = f"{kind}{'s' if len(names) > 1 else ''} {names_of(names)}".strip()
        fix = rule.fix.format_map({**self.words, "name": names[0], "found": found})
        if len(names) > 1 and "{name}" in rule.fix:
            fix += " And so for the others."
        shown = found if alone or not of else f"{found} ({those})"
        self.say(rule, of or those, shown, fix)

    def say(self, rule: Rule, subject: str, found: str, fix: str = "") -> None:
        """Add a finding: the value `found` of `subject` breaks a rule.  fix: if empty, that of the rule is used."""
        severity = rule.severity
        if self.durability < rule.needed_for:
            severity = MILDER.get(severity, severity)
        fix = fix or rule.fix.format_map(self.words)
        self.findings.append(
            Finding(severity, subject, rule.setting, found, rule.wanted, rule.why, fix, passing=rule.passing)
        )

    def unseen(self, subject: str, setting: str, found: str, fix: str) -> None:
        """Add a finding for a setting that cannot be read, and so is not safe.  found: a text such as `not told`."""
        why = "What cannot be read is not known to be safe."
        self.findings.append(Finding(Severity.UNSEEN, subject, setting, found, "readable", why, fix))


def names_of(names: Sequence[str]) -> str:
    """Return names as one text, such as `a, b, c, d and 9 more`."""
    shown, more = ", ".join(names[:SHOWN]), len(names) - SHOWN
    return f"{shown} and {more} more" if more > 0 else shown


def _text(value: object) -> str:
    """Return the value of a setting as a text, with `true` and `false` in lower case, as brokers write them."""
    return str(value).lower() if isinstance(value, bool) else str(value)
