"""The gateway, through which browsers contribute data and computation."""
