"""In-process tests of who may use which route of the dashboard."""

import json
import re
import socket

import pytest
from fastapi import FastAPI
from google.rpc.status_pb2 import Status
from starlette.testclient import TestClient
from starlette.websockets import WebSocketDisconnect

from orch_dashboard_panel.access_control import Guard, is_owner
from orch_dashboard_panel.api import create_app
from orch_dashboard_panel.dashboard_state import DashboardState
from orch_dashboard_panel.job_client import Job
from orch_dashboard_panel.pages_proxy import PagesProxy
from orch_dashboard_panel.tokens import SENDER_HEADER, Access, Grant, Tokens, api_token

JOB_TOKEN = "0123456789abcdef"
TOKENS = Tokens("for-programs")
BEARER = {"authorization": f"Bearer {TOKENS.api}"}
BROWSER = {"accept": "text/html"}
PROTOBUF = {"content-type": "application/x-protobuf"}
STREAM = "ws://localhost:8080/api/v1/stream"
SILENCES, SILENCE = "/api/v1/silences", {"matchers": ["a=b"]}


@pytest.fixture
def app(tmp_path):
    (tmp_path / "job.json").write_text(json.dumps({"job": "demo", "token": JOB_TOKEN}))
    board = DashboardState(Job(tmp_path))
    made = create_app(board)
    PagesProxy(board).add_to(made)
    yield made
    board.history.close()


@pytest.fixture
def client(app):
    with TestClient(Guard(app, TOKENS), base_url="http://localhost:8080", follow_redirects=False) as made:
        yield made


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"authorization": "Bearer ", SENDER_HEADER: "", "cookie": f"{TOKENS.cookie_name}=."},
        {"authorization": f"Bearer {JOB_TOKEN}"},
        {"authorization": f"Bearer {TOKENS.logged}"},  # the test client is no process of this host
        {"cookie": f"{TOKENS.cookie_name}={TOKENS.cookie_for(TOKENS.logged)}"},
    ],
    ids=["none", "empty", "the job's", "from a log", "the owner's cookie"],
)
def test_only_the_health_check_answers_without_a_valid_token(app: FastAPI, client, headers):
    described = [re.sub(r"{\w+}", "x", path) for path in app.openapi()["paths"]]
    others = ["/", "/runs", "/api", "/api/openapi.json", "/static/orch/style.css", "/v1/metrics", "/a-future-route"]
    answered = {
        path
        for path in described + others
        for method in ("GET", "POST", "DELETE")
        if client.request(method, path, headers=headers).status_code != 401
    }
    assert answered == {"/healthz"}
    for path in ("/ws", "/runs/ws", "/api/v1/stream"):
        with pytest.raises(WebSocketDisconnect) as refused, client.websocket_connect(path, headers={**headers}):
            pass
        assert refused.value.code == 1008


def test_the_senders_token_only_sends(client):
    assert client.post("/v1/traces", headers=PROTOBUF | {SENDER_HEADER: TOKENS.sender}).status_code == 200
    for headers in ({SENDER_HEADER: TOKENS.sender}, {"authorization": f"Bearer {TOKENS.sender}"}):
        assert client.get("/api/v1/job", headers=headers).status_code == 401


def test_a_refusal_explains_how_to_get_a_token(client):
    assert "dashboard.token" in client.get("/metrics").json()["detail"]
    assert (
        "OTEL_EXPORTER_OTLP_HEADERS" in Status.FromString(client.post("/v1/traces", headers=PROTOBUF).content).message
    )
    for token, words in (("", "orch dashboard --job"), ("wrong", "not valid"), (TOKENS.logged, "SSH tunnel")):
        answer = client.get("/", params={"token": token}, headers=BROWSER)
        assert (answer.status_code, words in answer.text, "set-cookie" in answer.headers) == (401, True, False)


def test_other_sites_are_refused(client):
    evil = {"origin": "http://evil.example", **BEARER}
    own = {"origin": "http://localhost:8080", **BEARER}
    assert client.post(SILENCES, json=SILENCE, headers=evil).status_code == 403
    assert client.post(SILENCES, json=SILENCE, headers=own).status_code == 201
    assert client.post("/v1/metrics", headers=evil).status_code == 403
    with pytest.raises(WebSocketDisconnect), client.websocket_connect(STREAM, headers=evil):
        pass
    with client.websocket_connect(STREAM, headers=own):
        pass


def test_a_proxy_may_pass_on_the_original_name_in_either_header(client):
    origin = {"origin": "https://cluster.example"}
    assert client.post(SILENCES, json=SILENCE, headers=BEARER | origin).status_code == 403
    for name in ({"host": "cluster.example:443"}, {"x-forwarded-host": "cluster.example"}):
        assert client.post(SILENCES, json=SILENCE, headers=BEARER | origin | name).status_code == 201
        assert client.post(SILENCES, json=SILENCE, headers=origin | name).status_code == 401


def test_a_browser_exchanges_the_token_in_the_address_for_a_cookie_and_a_program_need_not(client):
    token = TOKENS.terminal
    assert client.get(f"/api/v1/job?token={token}").status_code == 200
    answer = client.get(f"/api/v1/job?token={token}&a=b", headers=BROWSER)
    assert (answer.status_code, answer.headers["location"]) == (303, "/api/v1/job?a=b")
    cookie = answer.headers["set-cookie"]
    assert "HttpOnly" in cookie
    assert "samesite=lax" in cookie.lower()
    assert token not in cookie
    assert client.post(SILENCES, json=SILENCE).status_code == 201, "the client has kept the cookie"
    assert "path" not in client.get(f"/?token={token}").headers["set-cookie"].lower(), "a proxy may have a prefix"
    elsewhere = client.get(f"http://localhost:8080//evil.example?token={token}", headers=BROWSER)
    assert elsewhere.headers["location"] == "/evil.example", "never to another site"


@pytest.mark.parametrize("other", ['state={"seen":true}', "day=Thu Dec 31", "a/b=1"])
def test_another_programs_cookie_locks_nobody_out(client, other):
    for own, code in ((TOKENS.cookie_for(TOKENS.guest), 200), ("wrong", 401)):
        assert client.get("/api/v1/job", headers={"cookie": f"{other}; {TOKENS.cookie_name}={own}"}).status_code == code


def test_only_the_owners_tab_continues_with_the_next_dashboard_and_only_with_this_job():
    later = Tokens(TOKENS.api)
    assert later.of_cookie(TOKENS.cookie_for(TOKENS.all_jobs)) == Grant(Access.JOB, needs_owner=True)
    assert later.of_cookie(TOKENS.cookie_for(TOKENS.guest)) is None


def test_an_emptied_token_file_gets_a_new_token(tmp_path):
    first = api_token(tmp_path)
    (tmp_path / "dashboard.token").write_text("\n")
    assert api_token(tmp_path) not in ("", first)


def test_a_closed_connection_is_nobodys():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        with socket.create_connection(listener.getsockname()) as connection:
            ends = connection.getsockname(), connection.getpeername()
            assert is_owner(*ends)
        assert not is_owner(*ends)
