"""What the commands of both programs share: options, output and the exit status. Start at `groups`."""
