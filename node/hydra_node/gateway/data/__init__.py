"""Receives data from browsers, and submits it to campaigns at the gateway's expense, which is called *relaying*.

Start at `relayer`, which takes a submission from its commitment on the chain to its pay. `campaigns` has the HTTP
routes that describe campaigns, `previews` renders their examples and prompts, and `uploads` parses what a browser
sends. `parts` joins an upload that arrives in several requests.

A public gateway adds `routes`, where visitors sign their uploads, and `budget`, which limits what strangers can make it
spend. `accounts` shows what an address has submitted and earned, and `moves` sends that pay on without ether.
`delegation` asks an account that has code whether it stands by its key's signature.

A host's page adds the package `gateway.people` instead.
"""
