"""Pretrained models for scoring, evaluated with identical results on every machine."""
