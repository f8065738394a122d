"""The parts of a client connection that do not depend on its protocol."""
