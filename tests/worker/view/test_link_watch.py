"""Tests of the watch for links that end."""

import os
import socket
from contextlib import ExitStack

from orch_runtime.worker.view.link_watch import LinkWatch


def test_the_end_of_an_old_link_is_not_taken_for_that_of_a_new_one_with_its_descriptor():
    broken = []
    watch = LinkWatch(lambda view, peer, silent: broken.append(view))
    with ExitStack() as stack:
        stack.callback(watch._epoll.close)
        old, old_peer, new, new_peer = map(stack.enter_context, (*socket.socketpair(), *socket.socketpair()))
        watch.add(5, "w1.1", old)
        stack.enter_context(old.dup())  # keeps it in the epoll, as a thread that is interrupted in close() does
        old_peer.close()
        reused = stack.enter_context(socket.socket(fileno=os.dup2(new.fileno(), old.detach())))
        watch.forget(6)
        watch.add(6, "w1.1", reused)
        watch._ended()
        assert broken == []
        new_peer.close()
        watch._ended()
        assert broken == [6]
