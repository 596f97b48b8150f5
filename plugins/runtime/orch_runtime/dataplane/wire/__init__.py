"""TCP links between the members of a view, and the I/O loop that drives them."""
