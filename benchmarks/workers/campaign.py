"""Score one campaign with the checkout that PYTHONPATH names, for `benchmarks.campaigns --baseline`.

    python campaign.py CORPUS SEED

The input is a JSON list of the reference and the submissions, each a list of [place in the corpus, label]. The output
says for each submission which items are accepted.
"""

import json
import sys
from pathlib import Path

from benchmarks.campaigns import Corpus, load_models  # where every checkout has them
from hydra_node.datasets.items import Item
from hydra_validator.scoring.score import Submission, score_campaign


def main() -> None:
    corpus = Corpus.read(Path(sys.argv[1]))
    parts = json.load(sys.stdin)
    reference, *lots = (tuple(Item(corpus.items[place].features, label) for place, label in part) for part in parts)
    entries = [Submission(number, str(number), lot) for number, lot in enumerate(lots)]
    scored = score_campaign(reference, entries, corpus.schema, seed=int(sys.argv[2]), models=load_models(corpus))
    print(json.dumps([entry.accepted for entry in scored.submissions]))


if __name__ == "__main__":
    main()
