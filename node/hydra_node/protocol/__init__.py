"""The formats and rules on which sponsors, contributors, trainers and validators must agree.

The contracts hold only money, stakes and hashes. This package defines what those hashes refer to, and derives the state
of a job from the contracts' events, so that every participant reaches the same conclusions.

- `jobs` has the rules of a training job, and `campaigns` those of a campaign, which pays for data. Start with one of
  these two.
- `terms` chooses and checks the reward, fee and deadlines that both kinds share.
- `settlements` reads the result on which validators have voted, and `claims` turns that result into tokens.
- `learning_curve` is the record of the training loss within such a result.
- `access` decides which member of a hosted network may download which file, and `secrecy` keeps judges of answers on a
  public chain from reading each other's.
- `scoring_models` runs the pretrained models with which validators score data.

This package may import `compute`, `chain` and the layers below them, but no role.
"""
