"""Programs that show how to use Hydra. They are not installed with it: run them in a checkout."""
