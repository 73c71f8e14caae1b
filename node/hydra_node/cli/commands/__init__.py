"""One function for each command of `hydra-node`, whose docstring is its help. Start at `tokens`.

A module is imported only when one of its commands runs, so it may import whatever it needs. The exceptions are `tokens`
and `listing`, which must answer within a second and therefore load the peer-to-peer stack only to ask a peer.
"""
