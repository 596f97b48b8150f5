"""Serving the pages' scripts and style sheets, which are compressed once and can be cached by browsers."""

import asyncio
import functools
import gzip
from pathlib import Path

from starlette.datastructures import Headers
from starlette.responses import FileResponse, Response
from starlette.staticfiles import StaticFiles
from starlette.types import Scope

FILES_KEPT = 32  # a visit needs about a dozen, which have 1 MiB together


class CompressedFiles(StaticFiles):
    """A static file server that gzips scripts and style sheets once and caches the result, so pages load faster."""

    async def get_response(self, path: str, scope: Scope) -> Response:
        response = await super().get_response(path, scope)
        if scope["query_string"].startswith(b"v="):  # Bokeh and Panel put their versions into the address
            response.headers["Cache-Control"] = "private, max-age=31536000, immutable"
        takes_gzip = "gzip" in Headers(scope=scope).get("accept-encoding", "")
        if not (takes_gzip and path.endswith((".js", ".css")) and isinstance(response, FileResponse)):
            return response
        body = await asyncio.to_thread(_compress, Path(response.path), response.headers["etag"])
        encoded = {"content-encoding": "gzip", "content-length": str(len(body)), "vary": "Accept-Encoding"}
        return Response(body, headers={**response.headers, **encoded})


@functools.lru_cache(FILES_KEPT)
def _compress(file: Path, _version: str) -> bytes:
    return gzip.compress(file.read_bytes(), compresslevel=1)
