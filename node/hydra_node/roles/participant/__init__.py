"""What all roles share: a wallet's tokens, its network, its datasets, and the state of anybody's job or campaign.

Start at `account` for tokens, and at `listing` for jobs and campaigns. This package imports no role.
"""
