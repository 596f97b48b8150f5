"""The trials that find out how the gradients and values of a batch's parts combine into those of the whole."""
