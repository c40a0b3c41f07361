# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Times queues with node outputs on two simulated GPUs. It needs an idle machine.

Run it in comfyui/tests/real with ComfyUI's Python: python -m node_outputs.speed COMFYUI_DIR DISTORCH_BINARY [NAME]
NAME is a part of the name of the only queue to time, such as video.
The baseline is half of the queue with the switch off, which is the time of an ideal dispatcher with two ComfyUIs.
"""

import itertools
import pathlib
import statistics
import sys
import tempfile
import time

from .pc import PC

ROUNDS = 3
QUEUE_LENGTH = 6


def detailer(g):
    """Samples for 6 s, and details for 3 s."""
    return g.detail(g.load().patch("SlowSteps", seconds=1.5).render(steps=4))


def video_with_interpolation(g):
    """Samples for 10 s, decodes 49 frames of 640×640 in 2 s, and interpolates them to 97 frames in 3 s."""
    frames = g.load().patch("SlowSteps", seconds=2.5).render(steps=4)
    model = g.add("LoadOwnModel")
    for count, seconds in ((49, 2.0), (97, 3.0)):
        frames = g.add("MakeFrames", model=model, image=frames, frames=count, side=640, seconds=seconds)
    return g.add("ImageFromBatch", image=frames)


def measure(pc, build):
    tag = pc.make_tag()
    seeds = itertools.count()

    def time_queue(length, is_on):
        pc.set_switch(is_on)
        if is_on:  # The child loads its models.
            pc.compute_on_second_gpu(pc.make(build, tag, next(seeds)))
        prompts = [pc.make(build, tag, next(seeds)) for _ in range(length)]
        start = time.monotonic()
        runs = pc.run(*prompts)
        return time.monotonic() - start, sum(pc.find_engine(run) == "comfyui" for run in runs)

    time_queue(1, False)
    ratios = []
    for _ in range(ROUNDS):
        baseline, _ = time_queue(QUEUE_LENGTH // 2, False)
        seconds, served = time_queue(QUEUE_LENGTH, True)
        print(f"  dispatcher {baseline:.1f} s, distorch {seconds:.1f} s, {served} of {QUEUE_LENGTH} served", flush=True)
        ratios.append(baseline / seconds)
    print(f"{build.__name__}: {statistics.median(ratios):.3f} of the dispatcher's speed", flush=True)


def main():
    if len(sys.argv) not in (3, 4):
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory(prefix="distorch-speed-") as folder:
        pc = PC(*(pathlib.Path(path).resolve() for path in (*sys.argv[1:3], folder)), real_packs=[])
        try:
            pc.write_models()
            for build in (detailer, video_with_interpolation):
                if "".join(sys.argv[3:]) in build.__name__:
                    measure(pc, build)
        finally:
            pc.stop()


if __name__ == "__main__":
    main()
