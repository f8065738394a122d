"""Replicated services: the `replicated` decorator, and the server that runs such a service on a `Member`."""
