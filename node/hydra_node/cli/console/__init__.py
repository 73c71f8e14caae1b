"""What the commands of both programs share: options, settings, output and the sponsor's path.

It imports `daemon` and the packages below `cli`, but no command. Start at `groups`, then read `job_creation`.
"""
