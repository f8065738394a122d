"""The process pool, which runs `in_process` methods."""
