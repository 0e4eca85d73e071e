"""Publishing with confirmations. Callers share batches, and each caller gets the outcome of its own message."""

from reliamq.publishing.publisher import ConfirmingPublisher as ConfirmingPublisher
