"""The smallest servers of other libraries, as programs whose start time is measured."""
