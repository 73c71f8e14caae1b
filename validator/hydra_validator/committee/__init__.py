"""The committee protocol: acceptance, votes and appeals, for every kind of job (docs/protocol.md).

Start with `JobAgent.run` in `agent.py`. It leaves a job's content to a `Judge` (`judge.py`), and decisions about its
own money to `policy.py`. This package may import `hydra_node`, but neither `audit` nor `campaign`.
"""
