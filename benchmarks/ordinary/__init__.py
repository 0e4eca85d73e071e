"""An ordinary day: light traffic on many topics, where fixed costs decide what an order costs."""
