"""HTTP/2 connections. `link` is the only module that imports the HTTP/2 library."""
