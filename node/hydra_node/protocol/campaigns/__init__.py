"""Data campaigns for sponsors and contributors: policies, submissions, key exchange and rewards."""
