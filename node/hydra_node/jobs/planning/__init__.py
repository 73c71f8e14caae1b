"""Turn a request for a model into a plan, without a chain. Start at `plan.plan`.

1. `drafting` gathers the data, chooses the model, and prepares its samples.
2. `plan` traces the model and times it, and `crowd` fits the batch to many trainers.
3. `price` derives the terms on chain, and `plan_report` shows all this to the sponsor.
"""
