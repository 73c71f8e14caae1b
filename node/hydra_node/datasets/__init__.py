"""Dataset manifests, submission payloads, encryption and file readers."""
