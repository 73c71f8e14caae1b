"""Signal processing for recordings, with the same bits on every machine. Start at `spectrogram.py`."""
