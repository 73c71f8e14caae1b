"""A validator's audit of a training job: check each step, recompute a sample of them, and vote on the pay.

The committee *certifies* steps that have passed cheap checks, by signing them on chain, and only certified steps are
paid. The last certified step with its digests is the *certified head*. Each validator also *replays* a secret sample of
the work, which means that it recomputes the gradients, and accuses those who signed false ones. A *seat* is a place for
a trainer in the job, and a *launch* is one run of the trainers' swarm between two restarts. See
docs/explanation/audit.md.

- `member` ties the parts together while the job runs. `follower` checks the signatures of a step and applies it.
- `backlog` draws what to replay, `replayer` runs those replays, and `replay_queue` orders the replays of accusations.
- `certifier` decides when to certify or restart, and `seating` who gets a seat. Both use the timeouts in `timing`.
- `moves` collects the committee's signatures for those decisions, and sends them to the chain.
- `judge` votes on the pay. `rounds` fetches the inputs of a vote, and `settlement` computes its result.
- `job_resources` holds a job's files and sandboxes, and `sandboxed` has the functions that run in those.

Start with `CommitteeMember.audit_next_step` in `member.py`. This package may import `committee` and `hydra_node`.
"""
