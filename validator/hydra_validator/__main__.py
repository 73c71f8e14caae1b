"""Run the `hydra-validator` command as `python -m hydra_validator`."""

from hydra_node.system.allocator import without_garbage_collection

if __name__ == "__main__":
    with without_garbage_collection():  # which would only slow the import down
        from hydra_validator.cli import main

    main()
