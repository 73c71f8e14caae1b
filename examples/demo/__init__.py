"""Two demos that play a whole network on one machine. Run them in the root of a checkout:

    python -m examples.demo             buy the data that an unfair model lacks and train it again, among cheats
    python -m examples.demo.finetune    fine-tune a pretrained model as a paid job
    python -m examples.demo.data DIR    write handwritten digits, for use in the tutorials

Start reading at `sponsor.main`, which is what a user of Hydra would write, and then at `story.run`. Each participant is
a process of its own, so that the demo can kill it. Cheating trainers and validators are the programs in `adversaries`.
"""
