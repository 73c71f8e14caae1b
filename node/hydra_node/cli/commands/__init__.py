"""The commands of `hydra-node`. Each public function is one command, and its docstring is that command's help.

A module holds the group of its own name, so `host.start` is `hydra-node host start`. `cli.main` lists the exceptions,
such as `tokens`, whose commands belong to no group. Start there: its commands are the simplest. `console.typer_adapter`
explains the parameters.

A module is imported only when one of its commands runs, so it may import whatever it needs. Only `tokens` and
`job_list` must answer within a second, and therefore load the peer-to-peer stack only to ask a peer.
"""
