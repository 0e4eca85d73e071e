"""Declarative audit rules, and the code that checks a broker's settings against them.

A rule states the required value of a setting, how messages can be lost otherwise, and the fix. `Audit` rates each
violation by the durability that the topics require, merges identical violations of several servers, and reports the
settings that could not be read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any

from reliamq.runtime.text import describe_duration
from reliamq.spi.durability import Durability, Finding, Severity

__all__ = ["MILDER", "Audit", "Rule", "names_of"]

MAX_LISTED_NAMES = 4
"""How many names a finding lists. The rest are only counted."""
MILDER = {Severity.LOSES: Severity.RISKS, Severity.RISKS: Severity.NOTE}
Resources = Mapping[str, Mapping[str, object]]
"""The settings of each resource, such as a server, queue or partition, by resource name."""


@dataclass(frozen=True, slots=True)
class Rule:
    """The value that a setting must have so that no messages are lost.

    Attributes:
        setting: The name of the setting.
        safe: The allowed string or strings (case-insensitive), a minimum number, or a function that returns whether a
            value is safe.
        why: How messages can be lost with any other value.
        fix: A command or a sentence that says how to fix it. Placeholders in braces are filled from `Audit.words`.
            `Audit.check` also fills `{name}` (the server or queue) and `{found}` (the unsafe value).
        severity: The severity of a violation if a topic requires at least the durability `needed_for`. Otherwise the
            finding is one level lower.
        needed_for: The lowest durability that depends on this setting.
        required: A description of the safe value. If empty, it is derived from `safe`. It is mandatory if `safe` is a
            function.
        passing: Whether a violation is usually transient, for example until a server has caught up. At startup, an
            application waits for the value to become safe.
        problem: The wording of a violation, such as `it has unlogged tables ({found})`. `{found}` and `{required}` are
            filled in. If empty, the finding says "SETTING is FOUND, but should be REQUIRED".
    """

    setting: str
    safe: str | tuple[str, ...] | int | Callable[[Any], bool]
    why: str
    fix: str
    severity: Severity = Severity.LOSES
    needed_for: Durability = Durability.FSYNCED
    required: str = ""
    passing: bool = False
    problem: str = field(default="", kw_only=True)

    def is_kept(self, found: object) -> bool:
        """Return whether a value that was found on the broker is safe."""
        if callable(self.safe):
            return self.safe(found)
        if isinstance(self.safe, int):
            text = str(found)
            return text.removeprefix("-").isdigit() and int(text) >= self.safe
        safe = (self.safe,) if isinstance(self.safe, str) else self.safe
        return _format_value(found).casefold() in map(str.casefold, safe)

    @property
    def wanted(self) -> str:
        """A description of the safe value."""
        if self.required or callable(self.safe):
            return self.required
        if isinstance(self.safe, int):
            return f"at least {self.safe}"
        return self.safe if isinstance(self.safe, str) else " or ".join(self.safe)


class Audit:
    """Checks a broker's settings against rules, and collects the findings.

    Args:
        durability: The highest durability that the audited topics require.
        **words: The values of the placeholders in a `fix`. For example, `cli="redis-cli -c"` replaces `{cli}`.
    """

    def __init__(self, durability: Durability, **words: str) -> None:
        self.durability = durability
        self.words = words
        self.findings: list[Finding] = []

    def check(
        self, rules: Iterable[Rule], things: Resources, *, kind: str = "", of: str = "", untold: str = ""
    ) -> None:
        """Check the settings of several resources, such as all servers. Identical violations share one finding.

        Args:
            rules: The rules. If a setting violates several, only the first is reported, so put the most severe first.
            things: The settings of each resource, by resource name.
            kind: The kind of resource, such as `queue`.
            of: The subject of the findings, such as `topic orders`. If empty, the subject is the resources themselves.
            untold: The `fix` for settings that the broker does not report (None or missing). If empty, such settings
                produce no finding.
        """
        reported: set[tuple[str, str]] = set()
        unreadable: dict[str, None] = {}
        for rule in rules:
            names_by_value: dict[str, list[str]] = {}
            for name, values in things.items():
                found = values.get(rule.setting)
                if found is None:
                    unreadable[rule.setting] = None
                elif (name, rule.setting) not in reported and not rule.is_kept(found):
                    reported.add((name, rule.setting))
                    names_by_value.setdefault(_format_value(found), []).append(name)
            for text, names in names_by_value.items():
                self._add(rule, text, names, kind=kind, of=of, alone=len(things) == 1)

        if unreadable and untold:
            settings = ", ".join(unreadable)
            problem = f"the audit could not read {settings}"
            self.unseen(of or f"{kind}s", "settings", f"not reported: {settings}", untold, problem=problem)

    def _add(self, rule: Rule, found: str, names: Sequence[str], *, kind: str, of: str, alone: bool) -> None:
        resources = f"{kind}{'s' if len(names) > 1 else ''} {names_of(names)}".strip()
        fix = rule.fix.format_map({**self.words, "name": names[0], "found": found})
        if len(names) > 1 and "{name}" in rule.fix:
            fix += " Do the same for the others."

        finding = self._describe(rule, of or resources, found, fix)
        if of and not alone:
            problem = finding.problem and f"{finding.problem} ({resources})"
            finding = replace(finding, found=f"{found} ({resources})", problem=problem)
        self.findings.append(finding)

    def say(self, rule: Rule, subject: str, found: str, fix: str = "") -> None:
        """Add a finding that the value `found` of `subject` violates a rule. A non-empty `fix` overrides the rule's."""
        self.findings.append(self._describe(rule, subject, found, fix))

    def _describe(self, rule: Rule, subject: str, found: str, fix: str) -> Finding:
        severity = rule.severity
        if self.durability < rule.needed_for:
            severity = MILDER.get(severity, severity)
        fix = fix or rule.fix.format_map(self.words)
        problem = rule.problem.replace("{required}", rule.wanted).replace("{found}", found)
        return Finding(
            severity, subject, rule.setting, found, rule.wanted, rule.why, fix, passing=rule.passing, problem=problem
        )

    def unseen(self, subject: str, setting: str, found: str, fix: str, *, problem: str = "") -> None:
        """Add a finding for a setting that cannot be read.

        Args:
            subject: The audited resource.
            setting: The name of the setting.
            found: The cause, such as `not reported`.
            fix: How to make the setting readable, or to check it manually.
            problem: The wording of the finding. If empty, it says that the setting could not be checked, and why.
        """
        cause = "" if found == "not reported" else f" ({found})"
        problem = problem or f"{setting} could not be checked{cause}"
        why = "A setting that cannot be read is not known to be safe."
        self.findings.append(Finding(Severity.UNSEEN, subject, setting, found, "readable", why, fix, problem=problem))


def names_of(names: Sequence[str]) -> str:
    """Format names as an abbreviated list, such as `a, b, c, d and 9 more`."""
    shown = ", ".join(names[:MAX_LISTED_NAMES])
    more = len(names) - MAX_LISTED_NAMES
    return f"{shown} and {more} more" if more > 0 else shown


def _format_value(value: object) -> str:
    """Format the value of a setting, with `true` and `false` in lower case as brokers write them."""
    if isinstance(value, timedelta):
        return describe_duration(value)
    return str(value).lower() if isinstance(value, bool) else str(value)
