"""Joiners of a job whose model is mostly frozen, which receive only the tensors that their scripts have not built."""

import asyncio
import logging
import re
import socket
from contextlib import closing
from dataclasses import replace

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from orch_core.dataplane.wire.peer_links_poll_loop import Blob
from orch_core.network import tls
from orch_core.worker.state.state_difference import OwnTensors
from orch_core.worker.view import state_sender
from orch_core.worker.view.state_receiver import read_header, read_state
from tests.worker.loops.threaded_job import (
    BATCH,
    EPOCHS,
    Job,
    alone,
    data,
    door,
    initial,
    joins,
    same,
    strategy,
    wait_until,
)
from tests.worker.view.test_state_sender import snapshot

__all__ = ["door", "strategy"]  # fixtures

WIDTH = 64
LAYER_BYTES = 4 * WIDTH * WIDTH


def fine_tuning(run, happened):
    """Has seven square layers, of which three change: one is unfrozen for a step, and two are written to by `.data`."""
    layers = [nn.Linear(WIDTH, WIDTH, bias=False).requires_grad_(False) for _ in range(5)]
    model = initial(nn.Sequential(nn.Linear(3, WIDTH), *layers, nn.Linear(WIDTH, 2)))
    teacher = initial(nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(2))))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    run.prepare(model, optimizer)
    run.keep(teacher=teacher)
    is_fast_forwarding = run._session.setting.worker.startswith("w2")
    for _ in run.epochs(EPOCHS):
        if is_fast_forwarding:  # after the state has arrived, and before it is installed
            layers[0].weight.data.zero_()
            teacher[0].weight.data.zero_()
            is_fast_forwarding = False
        for batch in run.batches(data(), BATCH):
            for x, y in batch:
                happened("pass", run)
                F.mse_loss(model(x) / WIDTH**3, y).backward()
            happened("outer", run)
            optimizer.step()
            optimizer.zero_grad()
            layers[1].requires_grad_(run.step == 0)
            layers[2].weight.data[0, 0] += 1
            teacher[1].weight.data[0, 0] += 1


@pytest.fixture(scope="module")
def reference():
    return alone(script=fine_tuning)


def layers_received(caplog, event):
    return [int(size) // LAYER_BYTES for size in re.findall(rf"event={event} .*bytes=(\d+)", caplog.text)]


def test_a_joiner_that_catches_up_receives_only_what_has_changed(reference, door, caplog):
    caplog.set_level(logging.INFO)
    job = Job(["w0.1", "w1.1"], happened=joins("w2.1"), script=fine_tuning, door=door)
    same(job.finish(), reference)
    assert layers_received(caplog, "follows") == [3]


def test_a_joiner_within_a_view_receives_only_what_has_changed(reference, caplog):
    def happened(job, where, run):
        if (where, run.step) == ("outer", 5):
            job.add_and_wait("w2.1", late=True)

    caplog.set_level(logging.INFO)
    same(Job(["w0.1"], happened=happened, script=fine_tuning).finish(), reference)
    assert layers_received(caplog, "state-received") == [3]


def test_the_members_train_on_while_one_of_them_compares(reference, door, monkeypatch):
    """The comparison never ends here."""
    asked = []

    def stall(self, packed, step):
        asked.append(step)
        self._receive(1)

    monkeypatch.setattr(state_sender._Feed, "_lacking", stall)
    join = joins("w2.1", reluctant=True)

    def happened(job, where, run):
        if run.step < 6:
            join(job, where, run)

    same(Job(["w0.1", "w1.1"], happened=happened, script=fine_tuning, door=door).finish(but="w2.1"), reference)
    wait_until(lambda: asked)


def test_a_comparison_that_fills_several_tls_records_works():
    async def seal(*ends):
        return await asyncio.gather(*(tls.seal(end, "0123456789abcdef" * 2, accepted=end is ends[0]) for end in ends))

    with socket.create_server(("127.0.0.1", 0)) as server:
        ends = socket.create_connection(server.getsockname()), server.accept()[0]
    for end in ends:
        end.setblocking(False)
    member, joiner = asyncio.run(seal(*reversed(ends)))
    joiner.setblocking(True)
    tensors, own = [torch.full((128,), float(value)) for value in range(600)], OwnTensors()
    with joiner, closing(state_sender.Feeds()) as feeds, own.lent(tensors[1:]):
        feeds.accept("w2.1", member, None)
        feeds.begin(5, lambda: replace(snapshot(5), state=Blob({}, tensors)), None)
        state, size = read_state(joiner, read_header(joiner), own)
    assert size == tensors[0].nbytes
    assert torch.equal(torch.stack(state.state.tensors), torch.stack(tensors))
