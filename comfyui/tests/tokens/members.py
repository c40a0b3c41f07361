# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs the members of a divided forward as threads, with a real exchange."""

import concurrent.futures
import contextlib
from unittest import mock

import torch
import torch.distributed.tensor  # The first operation on a subclass imports it, which two threads cannot do at once.

from comfyui.shared_forward import exchange, rules, tokens

MAX_WAIT_SECONDS = 60
CPU = torch.device("cpu")


def give_up(rank, seconds):
    assert seconds < MAX_WAIT_SECONDS, f"member {rank} hangs"


def run_members(count, work, slot_bytes=4096):
    """Calls work with each member's Exchange. Returns each one's result or exception."""
    with mock.patch.object(exchange, "MAX_SLOT_BYTES", slot_bytes), exchange.allocating(count) as address:
        ends = [exchange.Exchange(address, rank, CPU, give_up) for rank in range(count)]

    def run(end):
        with torch.inference_mode(), contextlib.closing(end):
            return work(end)

    with concurrent.futures.ThreadPoolExecutor(count) as threads:
        futures = [threads.submit(run, end) for end in ends]
    return [future.exception() or future.result() for future in futures]


def run_divided(shares, work):
    """Calls work inside a divided forward of each member. Returns each result, and the number of its exchanges."""

    def run(end):
        with (
            tokens.activating(tokens.Group(end.rank, shares, end, rules.dispatch)),
            mock.patch.object(end, "all_gather", wraps=end.all_gather) as all_gather,
        ):
            result = work()
            count = sum(len(call.args[0]) for call in all_gather.call_args_list)
            return tokens.gather(result), count

    results = run_members(len(shares), run)
    if errors := [each for each in results if isinstance(each, Exception)]:
        raise next((error for error in errors if not isinstance(error, exchange.MemberLost)), errors[0])
    return results
