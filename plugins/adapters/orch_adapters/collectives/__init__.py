"""Emulation of the script's reduce, gather and broadcast calls in a job that emulates several torchrun ranks.

There is no process group, and one worker may compute several ranks one after the other.

* During a pass, the values of the other ranks do not exist yet. :mod:`.calls` records the call, and :mod:`.influence`
  tests whether its result affects training.
* A broadcast that cannot be delivered leaves each rank its value, and :mod:`.calls` checks that those were equal.
* After the backward pass, :mod:`.rank_values` provides the value that each rank has computed.
* :mod:`.group_test` extends that test to code that skips its collectives because there is no process group.
"""
