"""Training jobs as recorded on chain: specification, registration, admission and results."""
