"""A gRPC connection for the connection pool of a client, and the calls on that connection."""
