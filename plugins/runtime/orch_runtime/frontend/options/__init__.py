"""Declaration, parsing and validation of command-line options."""
