"""Private keys and other secrets of an account. Nothing here connects to a chain.

Start at `keystore`, which signs with a key and stores it encrypted. `password` obtains the password of such a file, and
`member_keys` stores the unencrypted keys of a hosted network. `signatures` recovers who signed a message, and `secrets`
keeps the salts of commitments until they are revealed.
"""
