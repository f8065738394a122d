"""A simulated network with TCP, UDP and name resolution."""
