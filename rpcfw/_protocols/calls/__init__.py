"""The parts of a client that do not depend on the protocol: stubs, and the base class of connections."""
