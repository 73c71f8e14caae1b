"""The Kubo RPC API (embedded server and client) and the bridge to a Kubo daemon."""
