"""Settings for local development only: the secret key is public, and DEBUG is on."""

import os
from pathlib import Path

import django

BASE_DIR = Path(__file__).resolve().parent.parent

INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.messages",
    "django.contrib.sessions",
    "django.contrib.staticfiles",
    "reliamq.django",
    "shop",
]
RELIAMQ = {"broker": os.environ.get("RELIAMQ_BROKER") or f"embedded:///{BASE_DIR}/broker.db"}
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": BASE_DIR / "shop.db",
        "OPTIONS": {"transaction_mode": "IMMEDIATE"},  # several processes write
    }
}
if django.VERSION >= (6, 0):
    TASKS = {
        "default": {"BACKEND": "reliamq.django.task_backend.OutboxBackend", "OPTIONS": {"effects": "transaction"}},
    }

# The remaining settings are unrelated to reliamq
DEBUG = True
SECRET_KEY = "an example"  # noqa: S105  # for local development only
ROOT_URLCONF = "project.urls"
STATIC_URL = "static/"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]
