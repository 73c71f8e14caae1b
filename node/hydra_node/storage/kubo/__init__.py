"""The Kubo RPC API (embedded server and client) and HTTP gateways."""
