"""What honest and lazy judges of answers earn, and what becomes of their votes in the dataset and in the review.

    python -m benchmarks.judges JUDGED [--seeds N] [--seed FIRST] [--json OUT]

JUDGED is a JSONL file, which may be gzipped, with `prompt`, `answer_a`, `answer_b` and `votes`: a list of "a", "b" or
"tie" from real people. Each place in that list becomes an honest judge, and there are as many lazy ones. `random`
tosses a coin, `first` takes the answer that is posted first, and `longer` takes the longer one. The validators' own
code scores them all, and a collection's own code makes the dataset and the review.
"""

import argparse
import gzip
import json
import random
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import batched, cycle, islice
from pathlib import Path
from typing import NamedTuple

from benchmarks.support import result
from harness.judging import Judge, Pair, ScoredJudges, longer_of
from hydra_node.collection.index import final_index
from hydra_node.collection.preferences import list_preferences
from hydra_node.collection.review.submissions import Review
from hydra_node.datasets import judgments
from hydra_node.datasets.judgments import ANSWER_A, ANSWER_B, PROMPT, Choice

MODE = result.Mode.LOCAL
LAZY = ("random", "first", "longer")
SESSION_PAIRS = 30
DISSENTERS, DISSENT_SHARE = 2, 0.1


class Voted(NamedTuple):
    """A `pair` as a campaign posts it, and the real people's `votes` on it."""

    pair: Pair
    votes: tuple[Choice, ...]


Figure = tuple[str, str, str, float]
"""A case, a contender, a metric and its value."""


def read_votes(path: Path) -> list[Voted]:
    """Return the distinct pairs of a file, since a campaign pays a person once for each."""
    data, found = path.read_bytes(), dict[bytes, Voted]()
    for line in filter(bytes.strip, (gzip.decompress(data) if path.suffix == ".gz" else data).splitlines()):
        row = json.loads(line)
        first, second = str(row[ANSWER_A]), str(row[ANSWER_B])
        pair, votes = judgments.blind_pair(row[PROMPT], first, second), tuple(map(Choice, row["votes"]))
        if first != second:
            in_order = votes if pair[ANSWER_A] == first else tuple(each.opposite for each in votes)
            found.setdefault(judgments.pair_key(pair), Voted(pair, in_order))
    return list(found.values())


def honest_judges(voted: Sequence[Voted]) -> list[Judge]:
    """Return one judge for each place in the lists of real votes."""
    places = range(max(len(each.votes) for each in voted))
    return [Judge("honest", [(pair, votes[at]) for pair, votes in voted if at < len(votes)]) for at in places]


def lazy_judge(kind: str, voted: Sequence[Voted], draw: random.Random) -> Judge:
    """Return a judge who votes on every pair without reading it."""
    rules = {"random": lambda _: draw.choice([Choice.A, Choice.B]), "first": lambda _: Choice.A, "longer": longer_of}
    return Judge(kind, [(each.pair, rules[kind](each.pair)) for each in voted])


def in_sessions(judges: Sequence[Judge], draw: random.Random) -> list[Judge]:
    """Deal each judge's votes to many people, who each judge only a few pairs."""
    shuffled = ((judge, draw.sample(judge.choices, len(judge.choices))) for judge in judges)
    return [
        judge._replace(choices=some) for judge, own in shuffled for some in batched(own, SESSION_PAIRS, strict=False)
    ]


def dataset_figures(case: str, voted: Sequence[Voted], review: Review) -> Iterator[Figure]:
    """Compare the dataset with the honest majority. A row for a pair that no answer has won counts as wrong."""
    winners = {}
    for pair, votes in voted:
        [(choice, count)] = Counter(votes).most_common(1)
        if 2 * count > len(votes) and choice is not Choice.TIE:
            winners[judgments.pair_key(pair)] = pair[ANSWER_A if choice is Choice.A else ANSWER_B]
    rows, _ = list_preferences(review.pairs())
    keys = (judgments.pair_key(judgments.blind_pair(each.prompt, each.chosen, each.rejected)) for each in rows)
    right = sum(winners.get(key) == row.chosen for key, row in zip(keys, rows, strict=True))
    yield case, "dataset", "agreement", right / max(1, len(rows))
    yield case, "dataset", "coverage", right / max(1, len(winners))


def dissent_figures(
    voted: Sequence[Voted], lazy: Sequence[Judge], draw: random.Random, folder: Path
) -> Iterator[Figure]:
    """Add a group that votes as real people did, except that it holds the opposite view on some of the prompts."""
    case, pairs, honest = "a group disagrees", [each.pair for each in voted], honest_judges(voted)
    prompts = sorted({each[PROMPT] for each in pairs})
    disputed = set(draw.sample(prompts, max(1, round(DISSENT_SHARE * len(prompts)))))
    dissenting = [
        Judge("dissenting", [(pair, at.opposite if pair[PROMPT] in disputed else at) for pair, at in own], "minority")
        for _, own, *_ in honest[:DISSENTERS]
    ]
    scored = ScoredJudges.of(pairs, [*(each._replace(group="majority") for each in honest), *dissenting, *lazy])
    yield from ((case, kind, "pay", pay) for kind, pay in scored.pay().items())
    review = Review(final_index(scored.collect(folder)))
    shown = list(dict.fromkeys(str(each.prompt) for each in review.disagreements() if each.opposed_groups))
    # The opposite of a tie is a tie, so on a prompt with only ties the groups do not differ.
    differing = disputed & {pair[PROMPT] for pair, votes in voted if sum(each.sign for each in votes)}
    yield case, "review", "prompts_shown", len(differing.intersection(shown)) / max(1, len(differing))
    first = shown[: len(differing)]
    yield case, "review", "prompts_shown_first", len(differing.intersection(first)) / max(1, len(differing))


def measure(voted: Sequence[Voted], seed: int, folder: Path) -> Iterator[Figure]:
    """Play every case once. The collections are written into `folder`."""
    draw, pairs, honest = random.Random(seed), [each.pair for each in voted], honest_judges(voted)
    lazy = [lazy_judge(kind, voted, draw) for kind in islice(cycle(LAZY), max(len(honest), len(LAZY)))]
    case, scored = "each judges all pairs", ScoredJudges.of(pairs, [*lazy, *honest])
    yield from ((case, kind, "pay", pay) for kind, pay in scored.pay().items())
    yield from dataset_figures(case, voted, Review(final_index(scored.collect(folder / "all"))))

    for kind in LAZY:
        alike = ScoredJudges.of(pairs, [*(lazy_judge(kind, voted, draw) for _ in honest), *honest])
        yield from (("the lazy all do the same", each, "pay", pay) for each, pay in alike.pay().items())

    case, scored = f"each judges {SESSION_PAIRS} pairs", ScoredJudges.of(pairs, in_sessions([*lazy, *honest], draw))
    yield from ((case, kind, "session_pay", pay) for kind, pay in scored.pay().items())
    yield from dataset_figures(case, voted, Review(final_index(scored.collect(folder / "sessions"))))
    yield from dissent_figures(voted, lazy, draw, folder / "dissent")


def run(voted: Sequence[Voted], seeds: range) -> list[result.Row]:
    """Return the results over some seeds, and print them."""
    values = defaultdict(list)
    for seed in seeds:
        with tempfile.TemporaryDirectory() as folder:
            for case, contender, metric, value in measure(voted, seed, Path(folder)):
                values[case, contender, metric].append(value)
    rows = [result.row(*key, "of the full price" if key[2].endswith("pay") else "", own) for key, own in values.items()]
    for row in rows:
        print("{case:<28}{contender:<12}{metric:<21}{median:.3f}  ({min:.3f} to {max:.3f})".format_map(row))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("judged", type=Path, help="JSONL file of pairs of answers with their votes")
    parser.add_argument("--seeds", type=int, default=5, help="number of runs")
    parser.add_argument("--seed", type=int, default=0, help="seed of the first run")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    MODE.announce()
    voted = read_votes(options.judged)
    print(f"{len(voted):,} distinct pairs", flush=True)
    rows = run(voted, range(options.seed, options.seed + options.seeds))
    result.write(options.json, "judges", rows, mode=MODE, pairs=len(voted))


if __name__ == "__main__":
    main()
