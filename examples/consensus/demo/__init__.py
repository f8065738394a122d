"""A demo that runs the replicated store as real processes, then kills, pauses and partitions them."""
