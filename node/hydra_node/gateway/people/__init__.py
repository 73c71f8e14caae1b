"""The part of a hosted network's page that a public gateway lacks: the host knows its visitors, and signs for them.

A browser's storage is easily lost, and phones are shared. So a *person* is identified by the secret in a personal link,
and the host keeps the key of their account.

Start at `store`, which lists the people, and whose files `copies` keeps. `access` finds out who has sent a request, and
lets a newcomer join with a group's code. `routes` takes a person's uploads, which `relayer` signs and submits.
`listening` lets people check one another's recordings, and `given` lets each see and withdraw their own. Uploads and
votes are kept in the host's collections, which `indexer` follows. With `writing`, people give a text to
the recordings that lack one, and with `dictation` they use the model that the organizer shares.
"""
