"""The errors that callers receive: their public view, and the exceptions that represent an HTTP status."""
