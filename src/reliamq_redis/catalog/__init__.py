"""Key names, and the topic configuration, checkpoints and dead letters that are stored under them."""
