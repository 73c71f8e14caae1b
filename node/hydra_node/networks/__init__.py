"""Deploy or join a network, and learn who else is in it. Start at `joining`.

`join_link` reads the links to a network, and `membership` talks to the host of a hosted one. `computers` says who could
train now. `own_host` finds what a host keeps in the same home.
"""
