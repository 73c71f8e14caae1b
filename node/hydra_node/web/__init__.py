"""What the dashboard and the gateway share: an HTTP `server`, and a `cache` that reads documents in the background.

Start at `server`. This package has no pages of its own.
"""
