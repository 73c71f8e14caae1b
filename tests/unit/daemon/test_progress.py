"""A trainer's lines of progress."""

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.daemon.training import ProgressLines
from hydra_node.events import Joined, Step, print_event


def step(number):
    rest = dict.fromkeys(("launch", "seconds", "samples_per_s", "peers", "contributors"), 1)
    return Step(
        "", step=number, loss=0.25, share=40, samples=120, credited=400, shares={}, compute=None, digest="", **rest
    )


def test_progress_shows_work_and_pay_but_not_every_step(capsys):
    lines = ProgressLines(print_event, HYDRA_TOKEN)
    lines.report(Joined("joined job 2", steps=300, rate_wei=10**16))
    for number in range(9, 14):
        lines.report(step(number))
    joined, progress = capsys.readouterr().out.splitlines()
    assert joined == "joined job 2"
    assert progress.startswith("step 10 of 300, loss 0.2500, local batch 40 of 120") and progress.endswith("4 HYDRA")
