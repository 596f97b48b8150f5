"""A worker's membership in views: its connections to the leader and to other members, and the catch-up of joiners."""
