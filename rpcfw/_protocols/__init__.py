"""The protocols that a server speaks, and the dispatcher that runs their calls."""
