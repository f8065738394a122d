"""The `Observer` interface, and the code that notifies observers of a client's and a server's calls."""
