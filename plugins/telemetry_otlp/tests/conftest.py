"""Shared fixtures for the OTLP plugin's tests."""

import socket

import pytest


@pytest.fixture
def free_port():
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        return sock.getsockname()[1]
