from django.tasks import TaskContext, task
from testapp.handlers import FAST_RETRY
from testapp.models import Note

from reliamq import DeadLetter, RetryAfter


@task
def write_note(text: str, times: int = 1) -> None:
    Note.objects.create(text=text * times)


@task(takes_context=True)
def fail_at_first(context: TaskContext) -> None:
    Note.objects.create(text=f"attempt {context.attempt} of {context.task_result.id}")
    if context.attempt == 1:
        raise RetryAfter(FAST_RETRY.first)


@task
def fail_permanently() -> None:
    raise DeadLetter("never")


def no_task() -> None:
    Note.objects.create(text="this must not run")


@task
def echo(value: object) -> object:
    return object() if value == "no JSON" else value
