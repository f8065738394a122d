"""The server protocols, and the dispatcher that runs their calls."""
