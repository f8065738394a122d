"""Time, randomness and other helpers for the running event loop."""
