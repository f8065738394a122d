"""The client: stubs, reply streams, and the cluster that selects a node for each call."""
