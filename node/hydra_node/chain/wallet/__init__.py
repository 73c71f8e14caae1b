"""Keys, passwords and the salts of commitments. Start reading at `keystore`. Imports nothing that reaches a chain."""
