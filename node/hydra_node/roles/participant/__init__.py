"""What every user of a network can do, whatever their role. This package imports no role.

- Joining: `networks` deploys and joins networks. It reads the links of `join_link`, and uses `membership` to talk to
  the host of a hosted network. `diagnostics` checks a machine's setup.
- GPUs: `graphics_cards` tests and describes them, and `card_load` measures who else uses one.
- Tokens: `account` shows, stakes, sends and claims them, and `locked_funds` gets them back for somebody who leaves.
- Jobs and campaigns: `listing` lists them, and `status` describes one, with the `documents` that peers provide.
  `escrow` waits for validators and appeals results. `computers` says who could train now, and `invitation_links` admit
  contributors to a campaign.
- Data: `datasets` imports and exports it, and `withdrawals` removes the rows that contributors have taken back.

Start at `account` or at `networks`. Most functions take a `Session`, which holds the user's settings, wallet and chain
connection, and most are what one method of `Client` calls.
"""
