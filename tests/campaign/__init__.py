"""The fault campaign: real jobs of `--on ssh` on test hosts, under a seeded schedule of faults (`make campaign`).

`schedule` draws the faults, `machines` provides the hosts, `injection` applies the faults to them, `job` submits and
inspects the job, and `trial` runs one seed and judges it.
"""
