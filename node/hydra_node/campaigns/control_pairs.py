"""Add pairs to a comparison of two models, so that careful judges can be told from those who go by length.

Judges are paid only for agreement that length does not predict. If one model's answer is nearly always the shorter one
and also the better one, as after fine-tuning a model that rambles, honest votes look exactly like a guess. A *control
pair* sets a real answer against the other model's answer to another prompt. Whoever reads picks the real one, which is
the longer one in half of the control pairs.
"""

from collections import Counter
from collections.abc import Sequence

from hydra_node.campaigns.answer_pairs import PairToJudge

_LOPSIDED_SHARE = 0.8  # of the pairs, in which the same model has the longer answer


def control_pairs(pairs: Sequence[PairToJudge]) -> list[PairToJudge]:
    """Return a control pair for every second one of `pairs`, or none unless the lengths give the models away."""
    named = [(each, each.models) for each in pairs if each.models and each.models[0] != each.models[1]]
    excess = ((len(each.answers[1]) - len(each.answers[0]), models) for each, models in named)
    longer = Counter(models[letters > 0] for letters, models in excess if letters)
    if max(longer.values(), default=0) < max(2, _LOPSIDED_SHARE * len(pairs)):
        return []
    controls = []
    for number, (pair, _) in enumerate(named[::2]):
        other, _ = named[(2 * number + len(named) // 2) % len(named)]  # neighbors in a file often share their subject
        real, decoy = sorted(pair.answers, key=len)[number % 2], sorted(other.answers, key=len)[1 - number % 2]
        if other.prompt != pair.prompt and decoy not in pair.answers:
            controls.append(PairToJudge(pair.prompt, (real, decoy)))
    return controls
