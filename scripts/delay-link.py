#!/usr/bin/env python3
"""Creates two TUN devices, and passes IP packets between them with a delay in each direction.

    delay-link.py NAME NAME ROUND_TRIP_MS

narrow-link.sh uses it, because many kernels lack netem.
"""

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress

TUNSETIFF: int = 0x400454CA
IFF_TUN_NO_PI: int = 0x1001


def open_tun(name: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", name.encode(), IFF_TUN_NO_PI))
    return device


def relay(near: int, far: int, delay: float) -> None:
    # Each packet, with the time at which it is due and its destination.
    in_flight: deque[tuple[float, int, bytes]] = deque()
    while True:
        timeout = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else None
        for source in select.select([near, far], [], [], timeout)[0]:
            in_flight.append((time.monotonic() + delay, far if source == near else near, os.read(source, 65536)))
        while in_flight and in_flight[0][0] <= time.monotonic():
            _, destination, packet = in_flight.popleft()
            # A device that is still down loses the packet.
            with suppress(OSError):
                os.write(destination, packet)


if __name__ == "__main__":
    if len(sys.argv) != 4 or not sys.argv[3].isdecimal():
        sys.exit("delay-link.py: give two device names and the round trip in milliseconds, such as: near far 70")
    relay(open_tun(sys.argv[1]), open_tun(sys.argv[2]), int(sys.argv[3]) / 2000)
