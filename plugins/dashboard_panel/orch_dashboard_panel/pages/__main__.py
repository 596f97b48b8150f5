"""The command `python -m orch_dashboard_panel.pages`, which renders the empty page to stdout (--keep: to the cache).

The garbage collector is disabled, which saves a quarter of the time: Bokeh creates many small, long-lived objects.
"""

import gc
import sys

gc.disable()

from orch_dashboard_panel.pages import page_cache  # noqa: E402
from orch_dashboard_panel.pages.render import render  # noqa: E402

page, cache = render(), page_cache.cache_folder()
if "--keep" not in sys.argv:
    sys.stdout.write(page)
elif cache is not None:
    page_cache.write(page_cache.path_in(cache), page)
gc.freeze()  # skips the final collection at exit
