"""CIDs and the IPLD formats: dag-cbor, dag-pb and UnixFS."""
