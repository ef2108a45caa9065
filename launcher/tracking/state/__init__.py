"""The state of a run and the rules that update it. Nothing in this package performs I/O."""
