"""Serves the servicers and interceptors that were written for grpcio."""
