"""The backend for NATS JetStream."""
