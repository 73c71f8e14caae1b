"""What a validator does in every kind of job: accepting it, voting on its results, appealing, and keeping its data.

A job is paid in *rounds*. In each, the validators of its committee compute the same result and vote on it. The rules
are in docs/protocol.md.

- `agent` carries out these duties for one job. It leaves the job's content to a `Judge`, which `judge` defines.
- `votes` reads votes from the chain, and computes the commitments that hide a ballot until it is revealed.
- `policy` decides which jobs and appeals are worth their cost, and `funds` stakes tokens and collects fees.
- `scheduler` shares memory and sandboxes among jobs, and `machine` checks that the machine is large enough.
- `downloads` fetches files that strangers name. `retention` keeps them for as long as required.
- `pending_jobs` remembers across restarts which jobs still need attention.

Start with `JobAgent.run` in `agent.py`. This package may import `hydra_node`, but neither `audit` nor `campaign`.
"""
