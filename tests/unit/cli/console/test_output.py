"""A trainer's lines of progress."""

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.cli.console.output import Output, TrainingLog


def test_progress_shows_work_and_pay_but_not_every_step(capsys):
    log = TrainingLog(Output(), HYDRA_TOKEN)
    log.report("joined", "joined job 2", {"job": 2, "steps": 300, "rate_wei": 10**16})
    for step in range(9, 14):
        log.report("step", "", {"step": step, "loss": 0.25, "share": 40, "samples": 120, "credited": 400})
    joined, progress = capsys.readouterr().out.splitlines()
    assert joined == "joined job 2"
    assert progress.startswith("step 10 of 300, loss 0.2500, local batch 40 of 120") and progress.endswith("4 HYDRA")


def test_progress_counts_local_steps(capsys):
    log = TrainingLog(Output(), HYDRA_TOKEN)
    log.report("joined", "", {"steps": 4, "local_steps": 25, "rate_wei": 1})
    log.report("step", "", {"step": 1})
    assert capsys.readouterr().out.startswith("step 50 of 100,")
