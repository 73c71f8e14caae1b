"""A *hosted network*: a private Hydra network that one machine, the *host*, runs for a group such as a class.

The host runs the chain, a relay, the only validator and the web page for phones. Its *owner* invites *members*, which
are computers with wallets, and *people*, who use the page. Its tokens are free, and are called *credits*.

Start reading at `network.HostedNetwork`, which the owner uses, and at `server.run`, which is the background process.
The two share a `folder`, and talk through the `operator_api`. That process keeps the list of `members`, admits them at
its `endpoint`, and lets them use the `member_api` of a chain whose `clock` stops during downtime. The `treasury`
deploys the contracts and hands out credits, and `cancellation` ends a removed member's jobs. The validator and the
`page` are `services` with processes of their own. `reach`, `certificate` and `forwarding` let members and phones
connect, and `sleep` keeps the computer awake for them. `upkeep` erases what people have withdrawn, and `ended_jobs`
ends and replaces the jobs that hold it.

The chain is not what lasts: `recovery` begins a new one after damage, a restore, or a `migration` from another release.
"""
