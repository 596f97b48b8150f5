"""Map-style data loading: sampling, fetching and the pool of loader processes."""
