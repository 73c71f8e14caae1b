"""`make rehearsal`: a group of friends follows docs/how-to/testnet.md for an hour. Start at `test_rehearsal`."""
