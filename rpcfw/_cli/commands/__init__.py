"""The arguments, options and help text of each command. Implementations are imported only when a command runs."""
