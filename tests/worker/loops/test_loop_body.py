"""The body of a loop runs again for other samples, and leaves the function's variables as they are."""

import linecache
import queue
import sys
import textwrap
import threading

import pytest

from orch_core.contracts.errors import LoopError
from orch_runtime.worker.internals.loop_body import Body


class Source:
    """An iterator over 1, 2 and 3. In each iteration the script calls `again`, which replays the body with ten times
    the item.
    """

    def __init__(self):
        self.given = 0
        self.body = None
        self.is_again = threading.Event()  # a plain attribute would be restored for the replay

    def __iter__(self):
        return self

    def __next__(self):
        if self.body is None:
            self.body = Body.of(self, sys._getframe(1))
        self.body.begin({})
        self.given += 1
        if self.given > 3:
            raise StopIteration
        return self.given

    def again(self):
        assert self.body.is_under_way
        if not self.is_again.is_set():
            self.is_again.set()
            self.body.run(10 * self.given, {})
            self.is_again.clear()


class Said:
    """A record that no replay undoes, unlike a list."""

    def __init__(self):
        self.words = queue.SimpleQueue()

    def append(self, word):
        self.words.put(word)


def run(text, name="<script>"):
    """Run `text` as a module of its own, and return what it has recorded."""
    text = textwrap.dedent(text)
    linecache.cache[name] = len(text), None, text.splitlines(keepends=True), name
    said = Said()
    exec(compile(text, name, "exec"), {"source": Source(), "said": said, "__name__": "script"})
    return [said.words.get() for _ in range(said.words.qsize())]


def test_when_a_module_level_loop_body_is_rerun_for_another_shard_functions_see_that_shards_globals():
    said = run("""
        def double():
            return 2 * x
        for x in source:
            y = double()
            source.again()
            said.append((x, y))
        """)
    assert said == [(10, 20), (1, 2), (20, 40), (2, 4), (30, 60), (3, 6)]


def test_a_loop_body_rerun_for_another_shard_sees_that_shards_samples():
    said = run("""
        def train(scale, *rest, **options):
            for x in source:
                y = [scale * x for _ in range(1)]
                said.append((x, y[0], (lambda: scale + x)()))
                source.again()
        train(3)
        """)
    assert said == [(1, 3, 4), (10, 30, 13), (2, 6, 5), (20, 60, 23), (3, 9, 6), (30, 90, 33)]


def test_a_loop_body_rerun_for_another_shard_sees_variables_as_they_were_at_the_start_of_the_iteration():
    said = run("""
        def train():
            hidden, count = 0, 0
            for x in source:
                count += 1
                hidden = hidden + x
                said.append((count, hidden))
                source.again()
        train()
        """)
    assert said == [(1, 1), (1, 10), (2, 3), (2, 21), (3, 6), (3, 33)]


@pytest.mark.parametrize(
    "loop",
    [
        "for i, x in enumerate(source):",
        "for i, x in enumerate(wrapped(source), 0):",
        "for i, x in wrapped(enumerate(source)):",
        "def delegating(items):\n    yield from items\nfor i, x in enumerate(delegating(source)):",
        "def delegating(items):\n    yield from enumerate(items)\nfor i, x in delegating(source):",
        "for item in enumerate(source):\n    i, x = item",
        "counted = enumerate(source)\nfor i, x in counted:",
        "for i, x in enumerate(\n    source\n):",
        "for i, x in (counted := islice(enumerate(source), 9)):",
    ],
)
def test_a_loop_body_can_be_rerun_for_another_shard_if_enumerate_or_a_generator_wraps_the_loader(loop):
    body = "\n    said.append((i, x))\n    source.again()\n"
    said = run(
        f"from itertools import islice\ndef wrapped(items):\n    for item in items:\n        yield item\n{loop}{body}"
    )
    assert said == [(0, 1), (0, 10), (1, 2), (1, 20), (2, 3), (2, 30)]


def test_a_loop_inside_a_generator_can_be_rerun_for_other_shards():
    said = run("""
        def train():
            for x in source:
                said.append(x)
                source.again()
            yield "epoch"
        for epoch in train(): said.append(epoch)
        """)
    assert said == [1, 10, 2, 20, 3, 30, "epoch"]


def test_a_loop_body_rerun_for_another_shard_can_use_methods_closures_and_globals():
    said = run("""
        total = 0
        run = abs
        class Base:
            def loss(self, x):
                return x
        class Trainer(Base):
            __secret = 5
            def loss(self, x):
                return -x
            def train(self, names):
                global total
                first = "a"
                def name():
                    return first
                for x in source:
                    total = total + x
                    said.append((name(), self.__secret, super().loss(run(x))))
                    source.again()
        Trainer().train([])
        said.append(total)
        """)
    assert said == [("a", 5, 1), ("a", 5, 10), ("a", 5, 2), ("a", 5, 20), ("a", 5, 3), ("a", 5, 30), 6]


def test_break_and_return_in_a_loop_body_rerun_for_another_shard_do_not_end_the_real_loop():
    said = run("""
        def train():
            for x in source:
                if x == 10:
                    return
                if x == 20:
                    break
                if x == 30:
                    continue
                source.again()
                said.append(x)
        train()
        """)
    assert said == [1, 2, 3]


def test_an_error_in_a_rerun_of_the_loop_body_names_the_line_of_the_script():
    with pytest.raises(ZeroDivisionError) as caught:
        run("""
            for x in source:
                said.append(1 / (x - 10))
                source.again()
            """)
    assert caught.traceback[-1].lineno + 1 == 3


def test_a_loop_body_rerun_for_another_shard_does_not_see_a_variable_that_the_first_shard_created():
    said = run("""
        def train():
            for x in source:
                total = sum([last for last in (x, x)])
                try:
                    last = last + total
                except UnboundLocalError:
                    last = total
                said.append(last)
                source.again()
        train()
        """)
    assert said == [2, 20, 2 + 4, 2 + 40, 6 + 6, 6 + 60]


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("next(source)", "not read by a `for` loop"),
        ("for x in source:\n    w.data.mul_(0.9)\n    x.backward()", "changes w.data before"),
        ("for x in source:\n    w.data *= 0.9\n    x.backward()", "changes w.data before"),
        ("[x for x in source]", "not read by a `for` loop"),
        ("for x, y in zip(source, source): pass", r"through zip\(\)"),
        ("def halved():\n    return map(int, source)\nfor x in halved(): pass", r"through map\(\)"),
        ("def halved():\n    for x in source:\n        yield x / 2\nfor x in halved(): pass", r"through halved\(\)"),
        ("def train():\n    for x in source:\n        yield\nfor _ in train(): pass", r"through train\(\)"),
        ("for x in source:\n    try: pass\n    except: pass", "catches more than an Exception"),
        ("other = iter([])\nfor x in source:\n    next(other)", r"calls next\(other\)"),
        (
            "def train():\n    loss = lambda: x\n    for x in source:\n        loss()\ntrain()",
            "sets x, which <lambda>.. reads",
        ),
        ("for x in (x / 2 for x in source): pass", "not read by a `for`"),
    ],
)
def test_a_loop_that_cannot_be_rerun_for_other_shards_is_refused_at_the_start(text, why):
    with pytest.raises(LoopError, match=why):
        run(text)


def test_a_loop_is_refused_if_its_source_was_edited_after_it_was_compiled():
    text = "for x in source:\n    pass\n"
    linecache.cache["<edited>"] = len(text), None, ["for x in source:\n", "    said.append(x)\n"], "<edited>"
    with pytest.raises(LoopError, match="has changed"):
        exec(compile(text, "<edited>", "exec"), {"source": Source(), "said": []})
