"""The server-sent events of `resumable` methods."""
