"""The part of a hosted network's page that a public gateway lacks: the host knows its visitors, and signs for them.

A browser's storage is easily lost, and phones are shared. So a *person* is identified by the secret in a personal link,
and the host keeps the key of their account.

Start at `store`, which lists the people, and whose files `copies` keeps. `access` finds out who has sent a request, and
lets a newcomer join with a group's code. `routes` takes a person's uploads, which `relayer` signs and submits.
`offers` and `room` say what is still wanted, and `given` lets each person see and withdraw their own items. With
`listening`, people check one another's recordings, and with `writing` they give a text to those that lack one; both use
`tickets` and `letters`. With `dictation`, they use the model that the organizer shares. All of this is kept in the
host's collections, into which `keeper` enters what the chain and the validator say.
"""
