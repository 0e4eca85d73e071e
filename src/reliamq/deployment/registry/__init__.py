"""What the services on a broker tell each other through its metadata (`reliamq.spi.Metadata`)."""
