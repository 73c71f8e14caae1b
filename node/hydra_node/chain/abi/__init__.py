"""Contract artifacts, value conversion and revert reasons."""
