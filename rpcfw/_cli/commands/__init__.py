"""The arguments, options and help of each command. The modules that do the work are imported when a command runs."""
