"""Health checks, consumer lag and outbox backlog of a running application."""
