"""`orch demo`: scenarios that run for real, tell what happens, and check what they claim.

A demo is a user of orch: it starts `orch run`, asks it for its status, sends orders and signals, and reads what the
workers have written down. Nothing in here is known to the rest of the product.

`command` is the verb, and each file of `scenarios` is one demo. A scenario gets a `Stage`: it speaks and claims there,
and starts its jobs. `script/train.py` is what they train. `report` makes the page and the JSON of what the stage has
collected.
"""
