"""Stores in buckets, against servers that this test starts."""

import os
import signal
import socket
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler

import pytest

from orch_checkpoint_obstore import store as module
from orch_checkpoint_obstore.store import BucketStore
from orch_core.contracts.checkpoint import SizedChunks
from orch_core.contracts.errors import ConfigurationError, Unreachable
from orch_core.plugins import Plugins
from orch_core.testing.checkpoint import CheckpointSuite

URL = "s3://bucket/some/folder"
ODD_NAMES = [
    *("run#3", "what?", "lr=0.1,layers=[32,32]", "50%", "a%20b", "a b", "a+b", "a&b=c", "größe", "実験", "it's"),
    *("~", "*", "a.b", "...", "a:b", "a|b"),
]


class Answers(BaseHTTPRequestHandler):
    """The same failure to whatever comes."""

    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True
    status, code = 500, "InternalError"

    def answer(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = f"<Error><Code>{self.code}</Code></Error>".encode()
        self.send_response(self.status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_POST = do_DELETE = answer  # noqa: N815

    def log_message(self, format, *args):
        pass


class TestS3(CheckpointSuite):
    scheme = "s3"

    @pytest.fixture
    def store(self, serve, bucket, use):
        use(serve(bucket))
        return Plugins.installed().make_checkpoint_store(f"{self.scheme}://bucket/some/folder")


class TestGoogle(TestS3):
    scheme = "gs"


@pytest.fixture
def store(serve, bucket, use):
    use(serve(bucket))
    return BucketStore(URL)


def test_a_large_object_travels_in_parts(store, monkeypatch, tmp_path):
    size = 5 * 1024 * 1024  # the least that S3 takes
    monkeypatch.setattr(module, "CHUNK", size)
    data = os.urandom(1024) * 12_000
    for given in (data, iter([data[:1000], data[1000:]])):
        store.put("large", given)
        assert (tmp_path / "server/bucket/some/folder/large").read_bytes() == data
        assert store.get("large") == data
        assert store.get("large", 7, size + 9) == data[7 : size + 9]
        store.delete("large")


@pytest.mark.parametrize("scheme", ["s3", "gs"])
def test_a_very_large_object_gets_larger_parts_instead_of_too_many(serve, bucket, use, monkeypatch, tmp_path, scheme):
    parts = []

    class Counts(bucket):
        def do_PUT(self):
            parts.append(int(self.headers["Content-Length"]))
            super().do_PUT()

    use(serve(Counts))
    monkeypatch.setattr(module, "CHUNK", 1 << 20)
    monkeypatch.setattr(module, "MOST_PARTS", 2)
    store = BucketStore(URL.replace("s3", scheme))
    data = os.urandom(1024) * 11_000 + b"odd"
    for given in (data, SizedChunks([data[:1000], data[1000:]], len(data))):
        parts.clear()
        store.put("large", given)
        assert (len(parts), sum(parts)) == (2, len(data))
        assert (tmp_path / "server/bucket/some/folder/large").read_bytes() == data


def test_an_object_above_the_size_limit_is_refused_before_anything_is_uploaded(store):
    chunks = iter([b"rows"])
    with pytest.raises(ConfigurationError, match="use more workers or servers"):
        store.put("huge", SizedChunks(chunks, module.LARGEST_OBJECT + 1))
    assert [*chunks] == [b"rows"]
    assert not [*store.list("")]


def test_half_an_upload_leaves_nothing(serve, bucket, use, tmp_path):
    use(serve(bucket))
    script = (
        "import itertools, sys; from orch_checkpoint_obstore.store import BucketStore\n"
        "BucketStore(sys.argv[1]).put('a/b', itertools.repeat(bytes(1 << 20)))"
    )
    with subprocess.Popen([sys.executable, "-c", script, URL]) as writer:
        while not [path for path in tmp_path.glob("server/.localbucket-uploads/*/*") if path.stat().st_size > 1 << 20]:
            time.sleep(0.01)
        os.kill(writer.pid, signal.SIGKILL)
    store = BucketStore(URL)
    assert list(store.list("")) == []
    with pytest.raises(KeyError):
        store.get("a/b")


@pytest.mark.parametrize(
    ("status", "code", "kind", "sentence"),
    [
        (401, "NoAuth", ConfigurationError, "does not accept the credentials"),
        (403, "InvalidAccessKeyId", ConfigurationError, "does not accept the credentials"),
        (403, "AccessDenied", ConfigurationError, "the credentials do not suffice for s3://"),
        (403, "RequestTimeTooSkewed", ConfigurationError, "set its clock right"),
        (404, "NoSuchBucket", ConfigurationError, "there is no bucket for s3://"),
        (301, "PermanentRedirect", ConfigurationError, "set AWS_REGION"),
        (400, "KMS.DisabledException", ConfigurationError, "is refused .400, KMS.DisabledException"),
        (405, "MethodNotAllowed", ConfigurationError, "is refused .405, MethodNotAllowed"),
        (409, "BlobImmutableDueToPolicy", ConfigurationError, "is refused .409, BlobImmutable"),
        (501, "NotImplemented", ConfigurationError, "is refused .501, NotImplemented"),
        (400, "RequestTimeout", Unreachable, "fails .400, RequestTimeout"),
        (400, "KMS.ThrottlingException", Unreachable, "fails .400, KMS.Throttling"),
        (429, "Busy", Unreachable, "fails .429, Busy"),
        (500, "InternalError", Unreachable, "fails .500, InternalError.: try again later"),
        (503, "SlowDown", Unreachable, "fails .503"),
    ],
)
def test_a_failure_is_one_sentence_with_the_url(serve, use, monkeypatch, status, code, kind, sentence):
    monkeypatch.setattr("orch_checkpoint_obstore.clouds.RETRIES", 1)
    use(serve(type("Fails", (Answers,), {"status": status, "code": code})))
    store = BucketStore(URL)
    for request in (
        lambda: store.get("key"),
        lambda: store.put("key", b"value"),
        lambda: store.put("key", iter([b"value"])),
        lambda: store.put_if_absent("key", b"value"),
        lambda: list(store.list("")),
    ):
        with pytest.raises(kind, match=sentence) as caught:
            request()
        assert URL in str(caught.value)
        assert "\n" not in str(caught.value)


def test_a_server_that_hangs_holds_nobody_up(use, monkeypatch):
    monkeypatch.setattr(module, "ANSWER_S", 0.2)
    monkeypatch.setattr(module, "PARTS_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        use(f"http://127.0.0.1:{silent.getsockname()[1]}")
        store = BucketStore(URL)
        for request in (lambda: store.get("key"), lambda: store.put("key", iter([b""])), lambda: list(store.list(""))):
            with pytest.raises(Unreachable, match=f"{URL} did not answer in time"):
                request()


@pytest.mark.slow
@pytest.mark.clock
def test_a_server_may_take_its_time_to_put_a_large_object_together(serve, bucket, use, monkeypatch):
    class Thinks(bucket):
        def do_POST(self):
            if "uploadId" in self.path:
                time.sleep(3 * module.PARTS_S)  # in silence
            super().do_POST()

    monkeypatch.setattr(module, "PARTS_S", 1.0)
    use(serve(Thinks))
    store = BucketStore(URL)
    store.put("large", iter([b"value"]))
    assert store.get("large") == b"value"
    monkeypatch.setattr(module, "COMPLETE_S", 0.5)
    with pytest.raises(Unreachable, match=f"{URL} did not answer in time"):
        BucketStore(URL).put("endless", iter([b"value"]))


def test_a_large_object_whose_last_answer_was_lost_is_there(serve, bucket, use):
    """The connection may be cut while the server puts it together. The library asks again, and hears that there is no
    such upload any more."""
    lost = []

    class Forgets(bucket):
        def heard(self, code):
            if self.command == "POST" and "uploadId" in self.path and not lost:
                lost.append(code)
                return 500
            return code

    use(serve(Forgets))
    store = BucketStore(URL)
    store.put("large", iter([b"mine"]))
    assert lost == [200]
    assert store.get("large") == b"mine"


def test_an_upload_that_the_server_has_dropped_is_not_taken_for_an_older_object(serve, bucket, use):
    class Drops(bucket):
        def do_POST(self):
            if "uploadId" in self.path:
                self.path = self.path.replace("uploadId=", "uploadId=0")
            super().do_POST()

    use(serve(Drops))
    store = BucketStore(URL)
    store.put("large", b"old")
    with pytest.raises(Unreachable, match=f"{URL} has dropped an upload before it was complete"):
        store.put("large", iter([b"new"]))
    assert store.get("large") == b"old"


def test_a_server_that_is_not_there_is_one_sentence(use, monkeypatch):
    monkeypatch.setattr("orch_checkpoint_obstore.clouds.RETRIES", 1)
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        use(f"http://127.0.0.1:{reserved.getsockname()[1]}")
        with pytest.raises(Unreachable, match=f"{URL} cannot be reached"):
            BucketStore(URL).get("key")


@pytest.mark.parametrize(
    ("url", "advice"),
    [
        ("s3://bucket", "set AWS_ACCESS_KEY_ID"),
        ("gs://bucket", "set GOOGLE_APPLICATION_CREDENTIALS"),
        ("az://bucket", "set AZURE_STORAGE_ACCOUNT_NAME"),
    ],
)
def test_without_credentials_nobody_is_asked_for_some(url, advice):
    with pytest.raises(ConfigurationError, match=f"there are no credentials for {url}: {advice}"):
        BucketStore(url)


def test_half_of_the_credentials_is_one_sentence(monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "someone")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY", raising=False)
    with pytest.raises(ConfigurationError, match="s3://bucket cannot be opened.*: set AWS_ACCESS_KEY_ID and"):
        BucketStore("s3://bucket")


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["s3", "gs"])
def test_a_folder_in_a_bucket_has_the_name_that_was_given(serve, bucket, use, tmp_path, scheme):
    use(serve(bucket))
    stores = {name: BucketStore(f"{scheme}://bucket/sweep/{name}") for name in ODD_NAMES}
    for name, store in stores.items():
        store.put("key", name.encode())
        assert (tmp_path / "server/bucket/sweep" / name / "key").read_bytes() == name.encode()
    assert list(BucketStore(f"{scheme}://bucket/sweep").list("")) == sorted(f"{name}/key" for name in ODD_NAMES)
    for name, store in stores.items():
        assert list(store.list("")) == ["key"]
        assert store.get("key") == name.encode()


def test_several_slashes_count_as_one(serve, bucket, use, tmp_path):
    use(serve(bucket))
    for url in ("s3://bucket//a//b/", "s3://bucket/a/b//", "s3://bucket/a/b"):
        store = BucketStore(url)
        store.put("key", url.encode())
        assert (tmp_path / "server/bucket/a/b/key").read_bytes() == url.encode()
        assert store.get("key") == url.encode()


@pytest.mark.parametrize(
    ("url", "sentence"),
    [
        ("s3:///folder", "names no bucket: write s3://BUCKET/FOLDER"),
        ("s3://", "names no bucket: write s3://BUCKET/FOLDER"),
        ("s3://run#3/folder", "the name of a bucket has no '#' in it; write s3://BUCKET/FOLDER"),
        ("gs://bucket?project=x", "the name of a bucket has no"),
        ("s3://bucket/a/../b", "a folder in a bucket cannot be called '..'; name another one"),
        ("az://bucket/./a", "a folder in a bucket cannot be called '.'; name another one"),
        ("s3://bucket/two\nlines", "cannot be called"),
        ("s3://bucket/\udcff", "cannot be called"),
        ("az://bucket/a\\b", "cannot be called"),
    ],
)
def test_a_url_that_names_no_folder_is_one_sentence_about_the_url(url, sentence):
    with pytest.raises(ConfigurationError) as caught:
        BucketStore(url)
    assert sentence in str(caught.value)
    assert "credentials" not in str(caught.value)
    assert "\n" not in str(caught.value)


def test_a_server_that_lets_several_writers_win_is_refused(serve, bucket, use):
    """It looks whether the object is there, and writes it later: the second one of two writers would be refused."""
    together = threading.Barrier(module.RACERS)

    class Late(bucket):
        def do_PUT(self):
            together.wait(10.0)
            del self.headers["If-None-Match"]
            super().do_PUT()

    use(serve(Late))
    store = BucketStore(URL)
    for _ in range(2):
        with pytest.raises(ConfigurationError, match=f"{URL} does not honour conditional writes.*8 of 8 writers"):
            store.put_if_absent("once", b"")
    assert list(store.list("")) == []


def test_only_the_first_conditional_write_costs_a_proof(serve, bucket, use):
    seen = []

    class Counts(bucket):
        def log_message(self, format, *args):
            seen.append(self.command)

    use(serve(Counts))
    store = BucketStore(URL)
    store.put("plain", b"")
    store.get("plain")
    assert len(seen) == 2, "who only reads and writes pays nothing"
    assert store.put_if_absent("a", b"")
    seen.clear()
    assert store.put_if_absent("b", b"")
    assert seen == ["PUT"]


@pytest.mark.parametrize("written", [True, False])
def test_an_answer_that_says_too_much_is_no_defeat(serve, bucket, use, written):
    """Either the object was written, its answer was lost and the library repeats the request; or two requests were in
    each other's way, and the server says "it exists" although neither has been carried out."""
    once = []

    class Confuses(bucket):
        def do_PUT(self):
            if written or once or not self.path.endswith("/once"):
                super().do_PUT()
                return
            once.append(409)
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_error(409)

        def heard(self, code):
            if written and not once and self.path.endswith("/once"):
                once.append(500)
                return 500
            return code

    use(serve(Confuses))
    store = BucketStore(URL)
    assert store.put_if_absent("once", b"mine")
    assert once
    assert not store.put_if_absent("once", b"another's")
    assert store.get("once") == b"mine"
