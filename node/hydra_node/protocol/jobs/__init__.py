"""The rules of a training job, shared by trainers, validators and anyone who verifies it.

Start at `segments`, which defines the signed steps, and `head`, which says which of them are certified. `registration`
decides who may train. `deterrence` states when cheating loses money, and `pricing` derives the default terms from that.
The code that runs and replays a job is in `hydra_node.runner`.
"""
