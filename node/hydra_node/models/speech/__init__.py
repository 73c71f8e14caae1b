"""Speech recognizers that consist of a pretrained encoder and a CTC output."""
