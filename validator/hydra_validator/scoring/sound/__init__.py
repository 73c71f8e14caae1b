"""Signal processing for the recordings of a speech campaign.

Two modules affect pay, and give the same bits on every machine: `spectrogram` computes spectra, and `fingerprints`
detects copied recordings. Two only advise reviewers: `measures` measures a recording's quality, and `likelihood` tests
whether it says its sentence. Start at `spectrogram`.
"""
