"""What every role needs in order to act for a wallet: its settings, its chain connection and its peer.

`session` holds the wallet, the chain connection and the event callbacks, and is where to start reading. `config` loads
the settings, among which are a trainer's resource `limits`. `node` runs the wallet's peer, whose key `peer_key`
chooses. Several commands can share one data directory: they list themselves in the `registry`, and an election decides
which of them runs the peer. `operation` lets blocking code wait for asynchronous work, and `recovery` repeats work
after an outage.
"""
