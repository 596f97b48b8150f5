"""A recorder of the packets of a test's own simulated host (:mod:`orch_testing.netns`), including its loopback."""

import socket
import struct
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from orch_testing.netns import Host

ETH_P_ALL, SOL_PACKET, PACKET_STATISTICS, SO_RCVBUFFORCE = 3, 263, 6, 33
BUFFER_BYTES, PACKET_BYTES = 128 << 20, 1 << 17
LOOK_S = 0.01


@contextmanager
def recording(host: Host) -> Iterator[bytearray]:
    """Yield a buffer that has all of the host's packets when the block ends. Fails if the kernel has dropped one."""
    packets, ended = bytearray(), threading.Event()

    def read() -> None:
        while True:
            try:
                packets.extend(sock.recv(PACKET_BYTES))
            except TimeoutError:
                if ended.is_set():
                    return

    sock = host.call(lambda: socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_P_ALL)))
    with sock, ThreadPoolExecutor(1) as thread:
        sock.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, BUFFER_BYTES)
        sock.settimeout(LOOK_S)
        reading = thread.submit(read)
        try:
            yield packets
        finally:
            ended.set()
        reading.result()
        _, dropped = struct.unpack("II", sock.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))
        assert not dropped
