"""The Hydra validator, which scores data campaigns and audits training jobs for a fee.

Start with `JobAgent.run` in `committee/agent.py`; `validator.py` runs one for each job. `audit` judges training jobs,
and `campaign` judges data with the help of `scoring`. This package may import `hydra_node`, except for its commands and
its trainer.
"""
