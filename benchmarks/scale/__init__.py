"""What many topics and processes cost. The service and its harness are those of `tests.system.scale`."""
