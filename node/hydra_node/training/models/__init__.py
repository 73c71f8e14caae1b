"""Built-in model families and plug-ins."""
