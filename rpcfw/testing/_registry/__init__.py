"""A fake registry, and the building blocks of the registry contract tests."""
