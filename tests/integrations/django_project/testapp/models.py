from django.db import models


class Note(models.Model):
    """An effect. It has no unique constraint, so that duplicates are visible."""

    text = models.TextField()
    about = models.ForeignKey("self", models.CASCADE, null=True)
