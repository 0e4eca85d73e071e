"""The Django admin pages that list, resend and drop parked rows and dead letters."""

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

from reliamq.cli.output.terminal import escape_controls, message_fields_offline
from reliamq.django import failures
from reliamq.django.failures import PAGE_SIZE, Entry, OperationFailed, run_operation
from reliamq.django.models import DeadLetter, ParkedRow
from reliamq.django.project import app

__all__ = ["DeadLetterAdmin", "ParkedRowAdmin"]

MAX_TEXT_LENGTH = 10_000


@dataclass(frozen=True, slots=True)
class _Action:
    """A button below the list.

    Attributes:
        name: The verb on the button, which is also the prefix of its permission.
        past_tense: The verb for messages and log entries.
        run: Applies the action to records, and returns how many it changed.
    """

    name: str
    past_tense: str
    run: Callable[..., Awaitable[int]]

    @property
    def is_destructive(self) -> bool:
        """Whether the action deletes messages, so that the user must confirm it."""
        return self.name == "drop"

    @property
    def takes_group(self) -> bool:
        """Whether the user can choose the group that receives the messages."""
        return self.name == "replay"


class _FailuresAdmin(admin.ModelAdmin):
    """Lists the oldest entries, with a button for each action that the user is permitted to take."""

    read: Callable[[], Awaitable[Sequence[Entry[Any]]]]
    buttons: Sequence[_Action]
    introduction: str

    def get_urls(self) -> list[Any]:
        view = self.admin_site.admin_view(self.changelist_view)  # checks authentication and the CSRF token

        # A rollback cannot undo an action, and on SQLite the request's transaction would block reliamq's connection
        for alias in connections:
            view = transaction.non_atomic_requests(alias)(view)

        return [path("", view, name=f"{self.opts.app_label}_{self.opts.model_name}_changelist")]

    def has_add_permission(self, request: HttpRequest, obj: object = None) -> bool:
        return False

    has_change_permission = has_add_permission
    has_delete_permission = has_add_permission

    def changelist_view(self, request: HttpRequest, extra_context: object = None) -> HttpResponse:
        if not self.has_view_permission(request):
            raise PermissionDenied
        action = self._requested_action(request) if request.method == "POST" else None

        try:
            entries = run_operation(self.read)
        except OperationFailed as error:
            prefix = "" if action is None else f"Nothing was {action.past_tense}. "
            return self._render(request, [], failure=f"{prefix}The list cannot be read: {error}")

        if action is None:
            return self._render(request, entries)
        return self._handle_action(request, action, entries)

    def _permitted_actions(self, request: HttpRequest) -> list[_Action]:
        return [
            action
            for action in self.buttons
            if request.user.has_perm(f"{self.opts.app_label}.{action.name}_{self.opts.model_name}")
        ]

    def _requested_action(self, request: HttpRequest) -> _Action:
        for action in self._permitted_actions(request):
            if action.name == request.POST.get("action"):
                return action
        raise PermissionDenied

    def _handle_action(self, request: HttpRequest, action: _Action, entries: Sequence[Entry[Any]]) -> HttpResponse:
        keys = set(request.POST.getlist("chosen"))
        selected = [entry for entry in entries if entry.key in keys]
        if selected and action.is_destructive and "confirmed" not in request.POST:
            return self._render(request, selected, confirming=action)

        if not keys:
            messages.warning(request, "Nothing was selected.")
        if len(selected) < len(keys):
            messages.warning(request, f"{len(keys) - len(selected)} of the selected messages are no longer listed.")
        if selected:
            self._run(request, action, selected)
        return HttpResponseRedirect(request.path)

    def _run(self, request: HttpRequest, action: _Action, selected: Sequence[Entry[Any]]) -> None:
        to_group = request.POST.get("to_group", "").strip() if action.takes_group else ""
        options: dict[str, object] = {"to_group": to_group} if to_group else {}
        change = f"{action.past_tense.capitalize()} to group {to_group}" if to_group else action.past_tense.capitalize()
        if action.takes_group and request.POST.get("allow_repeats") == "true":
            options["allow_repeats"] = True
            change += ", allowing repeats"

        try:
            count = run_operation(partial(action.run, [entry.record for entry in selected], **options))
        except OperationFailed as error:
            self._log(request, selected, CHANGE, f"Possibly {action.past_tense}: {error}")
            messages.error(request, f"Not all messages were {action.past_tense}; retry the remaining ones: {error}")
        else:
            flag = DELETION if action.is_destructive else CHANGE
            self._log(request, selected, flag, f"{change}.")
            messages.success(request, f"{count} {action.past_tense}.")

    def _log(self, request: HttpRequest, selected: Sequence[Entry[Any]], flag: int, change: str) -> None:
        content_type = get_content_type_for_model(self.model)
        for entry in selected:
            name = escape_controls(" ".join(filter(None, [entry.message.id, entry.message.topic, entry.group])))
            LogEntry.objects.create(
                user_id=request.user.pk,
                content_type=content_type,
                object_id=escape_controls(entry.message.id),
                object_repr=name[:200],
                action_flag=flag,
                change_message=escape_controls(change),
            )

    def _render(self, request: HttpRequest, entries: Sequence[Entry[Any]], **extra: object) -> HttpResponse:
        request.current_app = self.admin_site.name
        context = {
            **self.admin_site.each_context(request),
            "title": self.opts.verbose_name_plural.capitalize(),
            "opts": self.opts,
            "about": self.introduction,
            "breadcrumbs_are_a_list": django.VERSION >= (6, 1),
            "rows": [_build_row(entry) for entry in entries[:PAGE_SIZE]],
            "has_more": len(entries) > PAGE_SIZE,
            "buttons": self._permitted_actions(request),
            **extra,
        }
        return TemplateResponse(request, "admin/reliamq/messages.html", context)


def _build_row(entry: Entry[Any]) -> dict[str, object]:
    # Offline, because the topic's clients may belong to the event loop of another thread
    details = {**message_fields_offline(entry.message, app.topics), "traceback": entry.traceback}
    return {
        "id": _display_text(entry.message.id),
        "topic": _display_text(entry.message.topic),
        "group": _display_text(entry.group),
        "reason": _display_text(entry.reason),
        "details": [(name.replace("_", " "), _display_text(value)) for name, value in details.items() if value],
        "entry": entry,
    }


def _display_text(value: object) -> str:
    text = str(value)
    suffix = " … (the 'show' command prints the full text)" if len(text) > MAX_TEXT_LENGTH else ""
    return escape_controls(text[:MAX_TEXT_LENGTH]) + suffix


@admin.register(ParkedRow)
class ParkedRowAdmin(_FailuresAdmin):
    """The admin page for parked outbox rows."""

    read = staticmethod(failures.list_parked)
    buttons = (_Action("requeue", "requeued", failures.requeue), _Action("drop", "dropped", failures.drop_parked))
    introduction = "The broker rejected every attempt to publish these messages. Fix the cause, then requeue them."


@admin.register(DeadLetter)
class DeadLetterAdmin(_FailuresAdmin):
    """The admin page for the dead-letter queue."""

    read = staticmethod(failures.list_dead_letters)
    buttons = (_Action("replay", "replayed", failures.replay), _Action("drop", "dropped", failures.drop_dead_letters))
    introduction = (
        "A consumer group moved these messages to the dead-letter queue. Fix the cause, then replay them. "
        "Only that group receives them again, unless you name another. Groups that this project does not declare are "
        "not included; 'manage.py reliamq status' names them."
    )
