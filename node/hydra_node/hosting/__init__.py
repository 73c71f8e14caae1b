"""A network that one machine hosts for a group: a chain, a relay, a validator and the page for phones.

Start reading at `network.HostedNetwork`, which its owner uses, and at `server.run`, which is the background process.
That process keeps the book of `members`, admits them at its `endpoint`, and lets them use the `member_api` of a chain
whose `clock` stops during downtime. The validator and the page are `services`: members with processes of their own.
"""
