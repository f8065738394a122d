"""The errors that callers receive: their public view, and the exceptions that stand for an HTTP status."""
