"""Scripts that an earlier release runs. They use its API, and may import nothing of the present tests."""
