"""The node that a wallet's commands share: which process runs it, and its duties."""
