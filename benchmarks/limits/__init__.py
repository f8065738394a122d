"""The limits of the machine and the event loop, without any framework."""
