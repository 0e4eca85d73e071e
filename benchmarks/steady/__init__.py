"""An hour of steady load, in which memory, connections and latency must stay flat."""
