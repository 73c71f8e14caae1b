"""The gateway: a web page through which phones and browsers give data and compute gradients, without installing Hydra.

The gateway's wallet pays its visitors' fees, and answers for their results. It runs in one of two ways. A *public
gateway* serves anonymous visitors within a budget. A *host's page* belongs to a private network, and serves only the
people who have joined it with a link.

Start at `service`, which assembles these parts:

- `data` submits the visitors' uploads to campaigns.
- `compute` shares a trainer's micro-batches with browsers, using the messages in `protocol`.
- `pay` records the browsers' work, pays for it, and finds a browser that has returned a false result.
- `people` identifies the visitors of a host's page, and signs for them.
- `server` serves the page, whose scripts are in `static/`, in the language of a `translation`.

`devices` is the API with which the operator of a public gateway invites the devices that may compute.
"""
