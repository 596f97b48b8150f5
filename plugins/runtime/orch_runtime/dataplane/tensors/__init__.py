"""Data types, memory layout and buffers of the tensors that workers exchange."""
