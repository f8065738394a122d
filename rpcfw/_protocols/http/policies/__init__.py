"""The settings that HTTP and gRPC share: allowed origins and hosts, trusted proxies and exposed methods."""
