"""The first view, failure detection and quorum recovery. Start with `bootstrap`. It may import `core`."""
