"""Two ways to reach the host of a hosted network when its usual address and port do not work.

`websocket` tunnels a connection through the host's HTTPS proxy, and `mdns` finds the host in the local network. The
chain's client and the peers both use them. Neither way needs to be trusted, since TLS to the host's key follows.

Import these modules only when they are needed, because their libraries would slow down the start of every command.
"""
