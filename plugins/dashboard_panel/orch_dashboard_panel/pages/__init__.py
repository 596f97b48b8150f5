"""The dashboard's live pages: one web page, which is rendered once without data and filled in by the browser.

Panel and Bokeh render the empty page (`render.py`, `charts.py`) when the wheel is built, or else in a child process
when the dashboard starts. Every viewer gets the same bytes (`static_routes.py`), and the scripts in `static/` load the
data from the REST API and the stream. So there is no session per viewer: no Panel code runs in the server's event loop,
and a closed tab leaves nothing behind.

Rendering must not import orch_core, which a wheel's isolated build environment lacks. So this file imports nothing.
"""
