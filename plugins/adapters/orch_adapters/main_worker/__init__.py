"""The saves and logs that only the main worker performs, and their completion by its successor.

:mod:`.sites` finds such code in the script, so that the job waits for a main worker. At most the code between two
steps then runs without one. The other workers record what falls due there (:mod:`.statements`, :mod:`.reports`), and
the successor performs whatever the :mod:`.journal` of its predecessor does not show as done.
"""
