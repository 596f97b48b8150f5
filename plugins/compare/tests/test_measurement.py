"""The figures and the charts that follow from a job's curves."""

import json
import math

import numpy as np

from orch_compare import page, report
from orch_compare.measurement import Measurement
from orch_compare.training import Setup
from orch_core.curves.reader import Curve
from orch_runtime.api.jobs import TRAFFIC_PREFIX

SETUP = Setup(("<train>.py",), workers=2, shards=2, seed=0, steps=None, metric="loss")


def curve(values, steps=None):
    step = np.arange(len(values)) if steps is None else np.array(steps)
    return Curve(step, 0.5 * step, np.array(values, float))


def measured(losses, name="one", most_steps=None, **others):
    traffic = {f"{TRAFFIC_PREFIX}w{worker}": curve([100 + worker] * len(losses)) for worker in range(2)}
    return Measurement.of(name, {"loss": curve(losses), **traffic, **others}, 2, most_steps)


def test_the_traffic_is_that_of_all_workers_before_a_value_was_measured():
    one = measured([3, 2, 1], accuracy=curve([0.1, 0.9], [0, 3]))
    assert (one.steps, one.bytes_per_step, one.step_s, one.final("accuracy")) == (3, 201, 0.5, 0.9)
    assert one.sent_before(one.curves["accuracy"].step).tolist() == [0, 603]


def test_only_steps_count_that_all_workers_have_recorded():
    assert measured([3, 2, 1], **{f"{TRAFFIC_PREFIX}s0": curve([50, 50])}).sent.tolist() == [251, 251]
    assert Measurement.of("one", {f"{TRAFFIC_PREFIX}w0": curve([50])}, 2, None).steps == 0


def test_steps_after_the_limit_change_nothing():
    one = measured([3, 2, 1, 0], most_steps=2, late=curve([1], [3]))
    assert (one.steps, one.final("loss"), [*one.curves]) == (2, 2, ["loss"])


def test_a_strategy_that_diverges_neither_hides_the_others_nor_breaks_the_json():
    good, bad = measured([4, 3, 2, 1]), measured([4, 1e30, math.inf, math.nan], "<bad>").failed("exit code 1", "")
    by_step, by_bytes = page.charts("loss", [good, bad])
    assert by_step.series[1].points == [(0, 4), (1, 8)]
    assert by_bytes.series[0].points == [(0.000201, 3), (0.000402, 2), (0.000603, 1)]
    html = page.as_html(SETUP, [good, bad])
    assert "&lt;bad&gt;" in html and "<train>" not in html and ">0.0001<" in html
    shown = json.loads(json.dumps(report.as_json(SETUP, [good, bad], None), allow_nan=False))["strategies"][1]
    assert (shown["final"], shown["curve"]["value"]) == ({"loss": None}, [4, 1e30, None, None])


def test_a_long_curve_is_averaged():
    [series] = page.charts("loss", [measured([1.0, 0.0] * 1000)])[0].series
    assert [value for _, value in series.points] == [0.5] * page.MOST_POINTS
