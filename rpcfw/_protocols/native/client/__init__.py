"""The client side of the native protocol."""
