"""Participants that cheat, with which the demo and the tests show that cheating is detected and does not pay.

    python -m examples.demo.adversaries.trainer sign-flip@40 --stake 100
    python -m examples.demo.adversaries.validator copy-commitment --stake 300

Each is the honest program with one class replaced. It takes its wallet and chain from the same settings and HYDRA_
variables as `hydra-node`, and refuses any chain but a devnet.
"""
