# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""Cards that people have, for tests: each is the CPU behind the calls that the worker makes of its kind, and answers them as
PyTorch does on such a card.
"""

import threading
import time
from types import SimpleNamespace

import torch

import int8
import streams
import worker


class Intel(streams.Streams):
    """PyTorch on Intel's graphics, whose driver does not tell what is free."""

    @staticmethod
    def mem_get_info(d):
        raise RuntimeError("The device (Intel(R) Arc(TM) Graphics) doesn't support querying the available free memory.")


def card(of=streams.Streams, **properties):
    """Streams with these properties."""
    given = SimpleNamespace(major=12, minor=1, uuid="", **properties)
    return type("Card", (of,), {"get_device_properties": staticmethod(lambda d: given)})


GiB = 1 << 30
CARDS = {
    "spark:0": ("streams", card(name="NVIDIA GB10", total_memory=119 * GiB, is_integrated=1)),
    "xpu:0": ("xpu", card(Intel, name="Intel(R) Arc(TM) 140V GPU (16GB)", total_memory=16 * GiB)),
    "xpu:1": ("xpu", card(Intel, name="Intel(R) Arc(TM) B580 Graphics", total_memory=12 * GiB)),
    "xpu:2": ("xpu", card(Intel, name="Intel(R) Arc(TM) B580 Graphics", total_memory=12 * GiB)),
    "mps": ("mps", None),
    "bus:0": ("streams", card(name="Card in a slot", total_memory=4 * GiB)),
    "bus:1": ("streams", card(name="Card in another slot", total_memory=4 * GiB)),
}
BUS = threading.Lock()  # that both share
BUS_RATE = 5e6  # bytes per second: slower than any machine is busy


def find_devices(threads, wanted, real=worker.find_devices):
    found = real(threads, wanted)
    found.pop("streams:0")
    for name in there:
        kind, calls = CARDS[name]
        d = worker.Device("cpu", kind, threads, "flash")
        d.id, d.streams = name, calls
        found[name] = d
    return found


def alone(f):
    """f, which no two threads may call for MPS."""

    def call(self, s, cmd):
        if s.device.kind == "mps" and users.setdefault("mps", threading.get_ident()) != threading.get_ident():
            raise RuntimeError("a second thread issues work on MPS")
        return f(self, s, cmd)

    return call


def ask(f):
    def call(self, msg, do=alone(lambda self, s, msg: f(self, msg))):
        return do(self, self.sessions[msg["s"]], msg)

    return call


def do_copy(self, s, cmd, real=worker.Worker.do_copy):
    """A copy is on the streams of the cards that have its ends: a queue of another card has to wait for these."""
    cards = {b.session.device for b in (self.buffers[cmd["d"][0]], self.buffers[cmd["f"][0]]) if not b.host}
    own = s.stream[cmd["e"] & 1] if s.m and cards and s.device not in cards else None
    if own:
        away = [s.away[card] for card in cards if card in s.away]
        own.awaited.difference_update(away)
        for stream in away:
            stream.awaited.discard(own)
    real(self, s, cmd)
    if s.m and any(card not in s.away for card in cards - {s.device}):
        raise RuntimeError("a copy would be on the default stream of another card")
    if own and not all(s.away[card] in own.awaited and own in s.away[card].awaited for card in cards):
        raise RuntimeError("a copy on another card would not be in the order of its queue")
    if s.device.id.startswith("bus:"):
        with BUS:
            time.sleep(cmd["n"] / BUS_RATE)


def main(config):
    """Offers the cards that the configuration names, or all."""
    there[:] = config.get("cards") or CARDS
    worker.main(config)


users, there = {}, []
int8.by_integers = lambda device: False
worker.find_devices = find_devices
worker.Worker.do_copy = do_copy
worker.Worker.do = alone(worker.Worker.do)
worker.Worker.ask_alloc, worker.Worker.ask_compile = ask(worker.Worker.ask_alloc), ask(worker.Worker.ask_compile)
torch.mps.synchronize = lambda: None
torch.mps.recommended_max_memory = lambda: 12 * GiB
