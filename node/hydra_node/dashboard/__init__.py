"""The dashboard: a web page that shows jobs, campaigns and this machine, and from which an organizer runs a network.

The page has no rules of its own. Whatever it does is a call of `Client` or `HostedNetwork`, as on the command line. It
opens jobs and campaigns only on a hosted network, where nothing costs money. On a public chain, it sends no
transaction, and only shows, reviews and downloads.

Start at `server`, which has the HTTP routes and runs the dashboard. `launcher` opens it in a browser.

- What the page shows: `view` reads the chain, from which `pages` and `training` build the JSON that the scripts in
  `static/` draw. `group` adds the people and computers of a hosted network, `reviews` the items of a campaign,
  and `collections`, `sentences` and `transcripts` what a host keeps apart from its chain.
- What the page does: `commands` take a moment, and run within a request. `actions` can take hours, so each is saved
  with its files as one of the `tasks`, and runs in a `worker` process that is started again after an interruption.
  `upkeep` looks after the tasks, and deletes the `copies` of items that somebody has withdrawn.
  `chat` streams the answers of a language model, which `chat_worker` holds.
"""
