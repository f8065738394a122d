"""A document store with a SQLAlchemy session per call, and an embedding service that batches its calls."""
