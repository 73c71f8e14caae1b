"""The contributor, who submits data to a campaign from a computer, and is paid for the items that validators accept.

Start at `workflow.submit`, which reads a file, asks `admission` how many items the campaign would take, and gets the
user's consent. `submit.Submitter` then announces the data on chain, delivers it to validators and claims the pay.
`status` says where a wallet's submissions stand. Phones submit through the package `gateway`, which reuses parts of
`admission` and `submit`. Both take their next steps from `campaigns.stages`.
"""
