"""The web dashboard: live network status, and data submission with a browser wallet."""
