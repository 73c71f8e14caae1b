"""`make test-hosted`: a group follows docs/how-to/host.md, with each computer behind its own router."""
