"""The sponsor's path from a model and data to a traced program, its spec and its cost."""
