"""A sponsor's side of training a model, as a paid job or on this machine. Start at `create.create_job`.

1. A `request` names the data and the model. `inputs` resolves those names.
2. `planning` prepares the samples, traces and times the model, and shows the sponsor the plan and its price.
   `validation` chooses the held-out rows, and fits the baseline.
3. `create` escrows the reward, and `follow` reports the job's progress until its end. `local` instead trains the same
   plan without a chain. Both score their `checkpoints` on held-out rows along the way.
4. `trained_model` finds the best checkpoint, and `candidates` compares it with the baseline. `export` saves the winner
   with a `model_card`, whose `assurance` says how far the trainers must be trusted.
5. `evaluate` scores models on any test set. `records` keeps such results on disk.
6. `kept_models` finds, without the chain, the models that `model_keeping` has saved in the folder of a host.
   `kept_texts` counts their n-grams anew after a withdrawal.
7. `stopped` lists the jobs that a host has ended for a withdrawal. `follow_up` goes on from a `saved_request`.
8. `canceling` ends a job early. `verify` lets anybody check a paid job by recomputing it.

The scores themselves come from the package `hydra_node.evaluation`.
"""
