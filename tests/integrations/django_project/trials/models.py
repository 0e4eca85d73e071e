from django.db import models


class Note(models.Model):
    """An effect.  Nothing keeps the same text from being stored twice."""

    text = models.TextField()
    about = models.ForeignKey("self", models.CASCADE, null=True)
