"""HTTP endpoints for probes and metrics."""
