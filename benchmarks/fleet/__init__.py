"""What a large number of instances costs a client."""
