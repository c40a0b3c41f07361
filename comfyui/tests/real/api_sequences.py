# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Plays seeded sequences of API calls against one ComfyUI and against the endpoint, and compares what a client sees.

`make test-comfyui` runs a few seeds as the check Sequences. For others, run this file with ComfyUI's Python.
"""

import argparse
import contextlib
import signal
import sys
from pathlib import Path

from comparison import graphs
from comparison.rig import list_packs, start_farm
from comparison.sequence import play
from comparison.transcript import compare_records
from differential import Client
from served.checks import parse_seeds

DEFAULT_SEEDS = "1-12"
NODES = Path(__file__).resolve().parent / "comparison" / "sequence_nodes.py"


def compare_seeds(comfyui: Path, distorch: Path, seeds: list[int], packs: Path | None = None) -> list[int]:
    """Prints the first differences of each seed, and returns the seeds that differ."""
    all_packs = [NODES, comfyui / "custom_nodes" / "websocket_image_save.py", *list_packs(packs)]
    failed, requests, messages = [], 0, 0
    with contextlib.ExitStack() as stack:
        # The default cache evicts by the machine's free memory.
        farm = start_farm(stack, comfyui, distorch, 2, others=1, packs=all_packs, flags=["--cache-lru", "1000"])
        ports = farm.servers[-1].port, farm.port
        classes = set(Client(ports[0]).get("/api/object_info"))
        print("output classes:", ", ".join(sorted(classes & set(graphs.CORE_OUTPUTS | graphs.PACK_OUTPUTS))))
        for seed in dict.fromkeys(seeds):
            reference, endpoint = (play(port, seed, classes) for port in ports)
            requests += len(reference.observations)
            messages += sum(map(len, reference.messages.values()))
            if differences := compare_records(reference, endpoint):
                failed.append(seed)
                print(*(f"seed {seed}: {difference}" for difference in differences[:3]), sep="\n", flush=True)
    print(f"{len(seeds) - len(failed)} of {len(seeds)} seeds are equal, in {requests} answers and {messages} messages")
    return failed


def main() -> int:
    """Returns 1 if any seed differs."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--comfyui", type=Path, required=True)
    parser.add_argument("--distorch", type=Path, required=True)
    parser.add_argument("--seeds", type=parse_seeds, default=DEFAULT_SEEDS, help="such as 1-300 or 4,7-9")
    parser.add_argument("--packs", type=Path, help="a folder of node packs, whose requirements are in PYTHONPATH")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    return int(bool(compare_seeds(options.comfyui, options.distorch, options.seeds, options.packs)))


if __name__ == "__main__":
    sys.exit(main())
