"""Trainers and their committee in virtual time. Start with `simulator`."""
