"""The two demos, which play a whole network on one machine. Start at `digits.run`.

Participants are processes that run the command line, so this package imports no command, only what is below `cli`.
"""
