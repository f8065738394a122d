"""Traffic rules: their format, how to edit them, and how clients and servers apply them."""
