"""The admin's pages for parked rows and for dead letters: people look at them, send them again or drop them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import django
from django.contrib import admin, messages
from django.contrib.admin.models import CHANGE, DELETION, LogEntry
from django.contrib.admin.options import get_content_type_for_model
from django.core.exceptions import PermissionDenied
from django.db import connections, transaction
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import path

from reliamq.cli.terminal import plain, whole_message
from reliamq.django import failures
from reliamq.django.failures import MOST, Entry, Failed, answer_of
from reliamq.django.models import DeadLetter, ParkedRow
from reliamq.django.project import app

__all__ = ["DeadLetterAdmin", "ParkedRowAdmin"]

LONGEST_TEXT = 10_000


@dataclass(frozen=True, slots=True)
class _Action:
    """A button.  name: also begins its permission.  done: its past tense.  run: returns how many it changed."""

    name: str
    done: str
    run: Callable[[Sequence[Any]], Awaitable[int]]

    @property
    def is_final(self) -> bool:
        """Whether messages are gone afterwards, so that the user is asked first."""
        return self.name == "drop"


class _Page(admin.ModelAdmin):
    """Lists the oldest entries, with a button for each action that the user may take."""

    read: Callable[[], Awaitable[Sequence[Entry[Any]]]]
    buttons: Sequence[_Action]
    about: str

    def get_urls(self) -> list[Any]:
        view = self.admin_site.admin_view(self.changelist_view)  # it checks the sign-in and the CSRF token
        # No rollback undoes an action, and on SQLite the request's transaction would lock reliamq's connection out
        for alias in connections:
            view = transaction.non_atomic_requests(alias)(view)
        return [path("", view, name=f"{self.opts.app_label}_{self.opts.model_name}_changelist")]

    def has_add_permission(self, request: HttpRequest, obj: object = None) -> bool:
        return False

    has_change_permission = has_delete_permission = has_add_permission

    def changelist_view(self, request: HttpRequest, extra_context: object = None) -> HttpResponse:
        if not self.has_view_permission(request):
            raise PermissionDenied
        action = self._asked_for(request) if request.method == "POST" else None
        try:
            entries = answer_of(self.read)
        except Failed as error:
            undone = "" if action is None else f"Nothing was {action.done}. "
            return self._render(request, [], failure=f"{undone}The list cannot be read: {error}")
        return self._render(request, entries) if action is None else self._act(request, action, entries)

    def _allowed(self, request: HttpRequest) -> list[_Action]:
        may = request.user.has_perm
        return [one for one in self.buttons if may(f"{self.opts.app_label}.{one.name}_{self.opts.model_name}")]

    def _asked_for(self, request: HttpRequest) -> _Action:
        for action in self._allowed(request):
            if action.name == request.POST.get("action"):
                return action
        raise PermissionDenied

    def _act(self, request: HttpRequest, action: _Action, entries: Sequence[Entry[Any]]) -> HttpResponse:
        keys = set(request.POST.getlist("chosen"))
        chosen = [one for one in entries if one.key in keys]
        if chosen and action.is_final and "confirmed" not in request.POST:
            return self._render(request, chosen, confirming=action)
        if not keys:
            messages.warning(request, "Nothing was selected.")
        if len(chosen) < len(keys):
            messages.warning(request, f"{len(keys) - len(chosen)} of those selected are not in the list any more.")
        if chosen:
            self._run(request, action, chosen)
        return HttpResponseRedirect(request.path)

    def _run(self, request: HttpRequest, action: _Action, chosen: Sequence[Entry[Any]]) -> None:
        try:
            count = answer_of(partial(action.run, [one.record for one in chosen]))
        except Failed as error:
            self._log(request, chosen, CHANGE, f"Perhaps {action.done}: {error}")
            messages.error(request, f"Not all were {action.done}; try again with those that remain: {error}")
        else:
            self._log(request, chosen, DELETION if action.is_final else CHANGE, f"{action.done.capitalize()}.")
            messages.success(request, f"{count} {action.done}.")

    def _log(self, request: HttpRequest, chosen: Sequence[Entry[Any]], flag: int, what: str) -> None:
        kind = get_content_type_for_model(self.model)
        alike = {"user_id": request.user.pk, "content_type": kind, "action_flag": flag, "change_message": plain(what)}
        for one in chosen:
            name = plain(" ".join(filter(None, [one.message.id, one.message.topic, one.group])))
            LogEntry.objects.create(object_id=plain(one.message.id), object_repr=name[:200], **alike)

    def _render(self, request: HttpRequest, entries: Sequence[Entry[Any]], **more: object) -> HttpResponse:
        request.current_app = self.admin_site.name
        page = {"title": self.opts.verbose_name_plural.capitalize(), "opts": self.opts, "about": self.about}
        page["breadcrumbs_are_a_list"] = django.VERSION >= (6, 1)
        rows = {"rows": [_row(one) for one in entries[:MOST]], "has_more": len(entries) > MOST}
        context = {**self.admin_site.each_context(request), **page, **rows, "buttons": self._allowed(request), **more}
        return TemplateResponse(request, "admin/reliamq/messages.html", context)


def _row(entry: Entry[Any]) -> dict[str, object]:
    details = {**whole_message(entry.message, app.topics, reveal=False), "traceback": entry.traceback}
    texts = {"id": entry.message.id, "topic": entry.message.topic, "group": entry.group, "reason": entry.reason}
    return {
        **{name: _shown(text) for name, text in texts.items()},
        "details": [(name.replace("_", " "), _shown(value)) for name, value in details.items() if value],
        "entry": entry,
    }


def _shown(value: object) -> str:
    text = str(value)
    return plain(text[:LONGEST_TEXT]) + (" … (the command 'show' prints all)" if len(text) > LONGEST_TEXT else "")


@admin.register(ParkedRow)
class ParkedRowAdmin(_Page):
    """The page of parked rows."""

    read = staticmethod(failures.parked)
    buttons = (_Action("requeue", "requeued", failures.requeue), _Action("drop", "dropped", failures.drop_parked))
    about = "The broker has rejected these messages at every attempt. Remove the reason, then requeue them."


@admin.register(DeadLetter)
class DeadLetterAdmin(_Page):
    """The page of dead letters."""

    read = staticmethod(failures.dead_letters)
    buttons = (_Action("replay", "replayed", failures.replay), _Action("drop", "dropped", failures.drop_dead_letters))
    about = "A group has given these messages up. Remove the reason, then replay them: only that group gets them again."
