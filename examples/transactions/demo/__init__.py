"""A demo that runs the shop's servers as real processes, kills them, and measures the cost of each scheme."""
