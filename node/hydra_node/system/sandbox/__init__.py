"""Child processes in which the inputs of strangers are parsed and run. See docs/decisions/0113."""
