"""A reliable JSON-RPC connection to a chain, over endpoints that may fail or lag. It knows nothing about contracts.

Start at `client`. A request passes through `provider`, which fails over between endpoints and detects lag, and then
through `transport` and `http_connection`, which send it. `retry` repeats it during an outage, `schema` validates the
answer, and `errors` says what went wrong. `clock` reads the chain's time, and `web3_adapter` puts web3.py on top.

A hosted network is reached differently: `hosted_url` parses its URL, `host_connection` replaces HTTP with TLS to the
host's key, and `greeting` has the messages that admit a member.
"""
