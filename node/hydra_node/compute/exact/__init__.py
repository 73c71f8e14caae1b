"""Arithmetic that gives the same bits on every machine. docs/reference/arithmetic.md specifies it."""
