"""A whole network on one machine. Run it in the root of a checkout:

    python -m examples.demo                buy the data that a model lacks and train a better one, among cheats
    python -m examples.demo --data PATH    run a paid job on your own data
    python -m examples.demo.data DIR       write handwritten digits, for use in the tutorials

Start reading at `sponsor.main`, which is what a user of Hydra would write, and then at `story.run`. Each participant is
a process of its own, so that the demo can kill it. Cheating trainers and validators are the programs in `adversaries`.
"""
