"""JSON-RPC with retries and endpoint failover."""
