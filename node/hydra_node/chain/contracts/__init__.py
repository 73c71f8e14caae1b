"""The contract client, deployment, and state projected from events."""
