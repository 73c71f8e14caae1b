"""Blocks on disk, with pins, garbage collection and repair. It builds on `ipld`. Start reading at `store`."""
