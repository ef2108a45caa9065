"""Define the commands of `launcher`. Each parses its options, calls another package and prints the result."""
