"""The commands of `hydra-node`. Each public function is one command, and its docstring is that command's help.

The commands of a module form a group with the module's name, so `host.start` is `hydra-node host start`. `cli.main`
lists the exceptions, such as the module `tokens`, whose commands belong to no group. Start reading at `tokens`, whose
commands are the simplest. `console.typer_adapter` explains how a function's parameters become flags.

A module is imported only when one of its commands runs, so it may import whatever it needs. Only the commands in
`tokens` and `job_list` must answer within a second, so they import the peer-to-peer code only if they must ask a peer.
"""
