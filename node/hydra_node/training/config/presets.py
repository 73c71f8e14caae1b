"""Known-good training specs."""

from hydra_node.training.config.model_config import CnnSpec
from hydra_node.training.config.spec import AdamWSpec, TrainingSpec


def digits_spec(
    dataset: str,
    *,
    seed: int,
    steps: int = 300,
    global_batch: int = 128,
    round_steps: int = 50,
    audit_rate: float = 0.02,
    scale: float = 1.0,
    min_trainers: int = 2,
) -> TrainingSpec:
    """Return a spec for scikit-learn's digits (8x8, 10 classes); about 900 samples give 0.95 test accuracy.

    `scale` must normalize the features to [0, 1]: 1 for a Hydra dataset, 1/16 for the raw digits.
    """
    return TrainingSpec(
        dataset=dataset,
        shape=(8, 8),
        classes=10,
        scale=scale,
        model=CnnSpec(family="cnn", channels=(16, 24), depth=2),
        optimizer=AdamWSpec(name="adamw", lr=3e-3, weight_decay=1e-2, schedule="linear"),
        global_batch=global_batch,
        steps=steps,
        seed=seed,
        round_steps=round_steps,
        audit_rate=audit_rate,
        min_trainers=min_trainers,
    )
