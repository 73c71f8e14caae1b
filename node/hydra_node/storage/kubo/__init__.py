"""The Kubo RPC API (embedded server and client), the bridge to a Kubo daemon, and HTTP gateways."""
