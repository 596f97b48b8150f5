"""Workers that follow the members before they join them."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from orch_core.contracts.ids import WorkerId
from orch_runtime.protocol.worker import catch_up
from orch_runtime.protocol.worker.catch_up import feeder_for
from orch_runtime.worker.diagnostics.reproducibility import DIFFERENT
from orch_runtime.worker.view import state_sender
from orch_testing.polling import wait_until
from tests.support.records import Record
from tests.worker.loops.threaded_job import (
    BATCH,
    EPOCHS,
    Job,
    alone,
    data,
    door,
    initial,
    is_asked,
    joins,
    reference,
    same,
    strategy,
)

pytestmark = pytest.mark.slow

__all__ = ["door", "reference", "strategy"]  # fixtures


class TestJoinerCatchingUp:
    """A joiner is fed beside the view, and is taken in when it is level."""

    def test_a_joiner_that_has_caught_up_is_admitted_without_another_state_transfer(self, reference, door):
        job = Job(["w0.1", "w1.1"], happened=joins("w2.1"), door=door)
        same(job.finish(), reference)
        joiner = job.workers[WorkerId("w2.1")]
        assert job.view == ("w0.1", "w1.1", "w2.1")
        assert joiner.history == reference[1]
        assert joiner.session.steps._stepper.plan.without_state == ()

    def test_a_joiner_that_keeps_catching_up_without_being_admitted_ends_with_the_members_weights(
        self, reference, door
    ):
        """A hot spare. It has rehearsed one pass, so that no member will wait for its first one."""
        join, passes = joins("w2.1", reluctant=True), []

        def happened(job, where, run):
            if where == "pass" and run._session.setting.worker == "w2.1":
                passes.append(run.step)
            join(job, where, run)

        job = Job(["w0.1", "w1.1"], happened=happened, door=door)
        same(job.finish(), reference)
        assert job.workers[WorkerId("w2.1")].history == reference[1]
        assert job.number == 1
        assert len(passes) == 1

    def test_a_joiner_whose_gradient_differs_from_that_of_the_members_causes_a_warning_about_unregistered_state(
        self, door, capfd
    ):
        done = Job(["w0.1", "w1.1"], happened=joins("w2.1"), script=forgetful, door=door).finish()
        assert {one.bit_exact for one in done} == {False}
        assert {one.inexact for one in done} == {DIFFERENT}
        assert capfd.readouterr().err.count("or lacks state that orch cannot see") == 1

    def test_a_joiner_that_lacks_a_variable_on_which_its_gradient_depends_does_not_join(self, door, tmp_path):
        def happened(job, where, run):
            if where != "outer" or run._session.setting.worker != "w0.1":
                return
            if run.step == 2:
                job.follow("w1.1")
                wait_until(lambda: is_asked(job.workers["w0.1"]))
            if run.step == 8:
                wait_until(lambda: job.workers["w1.1"].dead)

        job = Job(["w0.1"], happened=happened, script=scaled_by_generator, door=door, checkpoint=str(tmp_path))
        [done] = job.finish()
        assert job.view == ("w0.1",)
        assert done.weights_sha256 == alone(script=scaled_by_generator)[0].weights_sha256

    @pytest.mark.parametrize("at", [(4, "pass"), (4, "outer"), (5, "pass"), (5, "outer"), (8, "pass"), (8, "outer")])
    def test_training_continues_when_the_member_that_serves_a_joiner_dies(self, reference, door, at):
        job = Job(["w0.1", "w1.1", "w2.1"], happened=joins("w4.1", kills="w1.1", at=at), door=door)
        assert feeder_for(WorkerId("w4.1"), job.workers, ()) == "w1.1"
        same(job.finish(), reference)
        late = job.workers[WorkerId("w4.1")]
        assert late.history in (reference[1], None, [])  # what it lacked may have died, and then it gives way

    def test_a_slow_joiner_is_dropped_without_affecting_the_members(self, reference, door, monkeypatch, caplog):
        monkeypatch.setattr(catch_up, "KEPT_RESULTS", 1)
        send = state_sender._Feed._send

        def slowly(self, item):
            if item.is_state:
                send(self, item)
            else:
                wait_until(lambda: self.closed)

        monkeypatch.setattr(state_sender._Feed, "_send", slowly)
        late = WorkerId("w2.1")
        job = Job(["w0.1", "w1.1"], happened=joins(late, reluctant=True), door=door)
        same(job.finish(but=late), reference)
        assert f"event=follower-too-slow follower={late}" in caplog.text


def scaled_by_generator(run, happened):
    """Train with a loss that depends on the position of a generator, which a new worker cannot get."""
    model, scales = initial(nn.Linear(3, 2)), (1 / number for number in range(1, 1000))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    run.prepare(model, optimizer)
    for _ in run.epochs(EPOCHS):
        for batch in run.batches(data(), BATCH):
            scale = next(scales)
            for x, y in batch:
                happened("pass", run)
                F.mse_loss(model(x) * scale, y).backward()
            happened("outer", run)
            optimizer.step()
            optimizer.zero_grad()


def forgetful(run, happened):
    """Its passes depend on a number that a new worker does not have."""
    model, passes = initial(nn.Linear(3, 2)), Record()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    run.prepare(model, optimizer)
    for _ in run.epochs(EPOCHS):
        for batch in run.batches(data(), BATCH):
            for x, y in batch:
                happened("pass", run)
                passes.append(None)
                F.mse_loss(model(x) * (1 + len(passes)), y).backward()
            happened("outer", run)
            optimizer.step()
            optimizer.zero_grad()
