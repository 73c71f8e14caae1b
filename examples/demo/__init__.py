"""Two demos that play a whole network on one machine. Run them in the root of a checkout:

    python -m examples.demo             collect digits and train on them, while participants crash and cheat
    python -m examples.demo.finetune    fine-tune a pretrained model as a paid job
    python -m examples.demo.data DIR    write the digits, for use in the tutorials

Start reading at `digits.run`. Each participant is a process of its own, so that the demo can kill it. The honest ones
run the command line, and the cheats are the programs in `adversaries`.
"""
