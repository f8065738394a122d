"""Reading text from files and making text safe to print."""
