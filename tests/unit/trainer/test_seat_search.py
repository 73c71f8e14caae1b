"""Volunteers that all choose at the same instant end up where they are needed."""

import random

import pytest

from hydra_node.protocol.jobs.certification_timing import DEVNET_TIMING
from hydra_node.protocol.jobs.seats import Occupancy
from hydra_node.trainer.seat_search import SeatSearch

LOAD_SECONDS = 5


def seats_taken(seed: int, volunteers: int, no_shows: list[int]) -> list[int]:
    """Simulate an hour with one job of four seats for each number of `no_shows`. Each job needs two trainers."""
    rng = random.Random(seed)
    seated: list[list[str]] = [[] for _ in no_shows]
    waiting: list[list[str]] = [[] for _ in no_shows]

    def jobs() -> dict[int, Occupancy]:
        return {n: Occupancy(4, 2, seated[n], [*waiting[n], *map(str, range(k))]) for n, k in enumerate(no_shows)}

    searches = {f"v{number}": SeatSearch(f"v{number}", rng) for number in range(volunteers)}
    chosen = {wallet: search.rank(jobs())[0] for wallet, search in searches.items()}
    acts_at = dict.fromkeys(searches, 0.0)
    while acts_at and (now := min(acts_at.values())) < 3600:
        wallet = min(acts_at, key=acts_at.__getitem__)
        search, job = searches[wallet], chosen[wallet]
        acts_at[wallet] = now + search.patience(DEVNET_TIMING)
        if wallet not in waiting[job]:
            waiting[job].append(wallet)
        elif any(not each.is_full for number, each in jobs().items() if number != job):
            waiting[job].remove(wallet)
            search.move_on(job)
            chosen[wallet] = search.rank(jobs())[0]
            acts_at[wallet] = now + LOAD_SECONDS
        while waiting[job] and len(seated[job]) < 4 and len(seated[job] + waiting[job]) >= 2:
            seated[job].append(waiting[job].pop())
            del acts_at[seated[job][-1]]
    return sorted(map(len, seated))


@pytest.mark.parametrize("no_shows", [[0, 0], [1, 1], [0, 20]])
@pytest.mark.parametrize("volunteers", [2, 6, 12])
def test_nobody_waits_for_good_beside_a_free_seat(volunteers: int, no_shows: list[int]) -> None:
    for seed in range(30):
        assert sum(seats_taken(seed, volunteers, no_shows)) == min(volunteers, 8)


def test_a_newcomer_helps_a_job_to_begin_or_else_takes_the_emptiest() -> None:
    jobs = [Occupancy(2, 2, "ab", ""), Occupancy(4, 2, "cd", ""), Occupancy(4, 2, "", ""), Occupancy(4, 2, "", "e")]
    assert SeatSearch("me").rank(dict(enumerate(jobs))) == [3, 2, 1, 0]
