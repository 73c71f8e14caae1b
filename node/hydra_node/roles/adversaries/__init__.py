"""Byzantine trainers."""
