"""The sponsor's path from a model and data to a calibrated spec with cost estimates."""
