from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from orch_runtime.dataplane.tensors.intra_op_threads import compute_serially


@pytest.fixture(autouse=True)
def _two_threads():
    threads = torch.get_num_threads()
    torch.set_num_threads(2)
    yield
    torch.set_num_threads(threads)


def threads_in_new_thread(prepare):
    def compute():
        prepare()
        torch.ones(1 << 16).sum()  # a thread's first large operation applies torch's number of threads
        return torch.get_num_threads()

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(compute).result()


def test_a_thread_that_computes_serially_affects_neither_earlier_nor_later_threads():
    assert threads_in_new_thread(compute_serially) == 1
    assert torch.get_num_threads() == 2
    assert threads_in_new_thread(lambda: None) == 2
