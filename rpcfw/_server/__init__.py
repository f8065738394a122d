"""The server: its methods, lifespan, offloading, registration and graceful shutdown."""
