# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The simulated GPU of bench_evening_local.py.

It is a library, because distorch compares a node pack's variables between processes, and each one has another GPU.
"""

from __future__ import annotations

import dataclasses
import json
import os
import threading
import time
from pathlib import Path

import bench_evening_trace as tracing
import comfy.model_management
import folder_paths
import torch

INTERRUPT_SECONDS = 0.1  # A GPU finishes the work that has been issued.
BASE = Path(folder_paths.base_path)
IS_CHILD = bool(os.environ.get("DISTORCH_LOOKAHEAD_CHILD"))
SELECTED_UUID = os.environ.get("CUDA_VISIBLE_DEVICES", "").removeprefix("GPU-")  # of a child


def log(event: str, detail: object) -> None:
    if IS_CHILD:
        return
    with open(BASE / "local-gpu.txt", "a", encoding="utf-8") as file:
        print(event, detail, file=file)


@dataclasses.dataclass
class Weights:
    """The weights that a stand-in would have."""

    size: int  # In bytes, with 16 bits for each value.
    is_in_ram: bool = False


class GPU:
    """ComfyUI's GPU. Work that an agent issues to that GPU during a local call extends the call."""

    def __init__(self, index: int | None = None) -> None:
        """Without an index, it is the GPU of this process."""
        config = json.loads((BASE / "local-gpu.json").read_text(encoding="utf-8"))
        self.pc = tracing.pc.PC(os.environ.get("EVENING_GUEST_PC", config["pc"]))
        self.settings = self.pc.settings()
        uuids = [tracing.pc.gpu_uuid(index) for index in range(len(self.settings.gpus))]
        if index is None:
            index = uuids.index(SELECTED_UUID) if IS_CHILD else config["gpu"]
        self.index = index
        self.memory_bytes = self.settings.memory_mib[self.index] << 20
        self.ram_bytes = config.get("ram_bytes", 0)
        self.disk_rate = config.get("disk_rate", 0)
        self.lora_seconds = config.get("lora_seconds", 0)
        self.splits_guidance = config.get("splits_guidance", False)
        self.traces = tracing.TraceCache(Path(config["traces"]))
        self._lock = threading.Lock()
        self._free_at = 0.0  # The work that this process has issued ends then.

    def time_read(self, size: int) -> float:
        """Returns the seconds for reading so many bytes of a file."""
        return size / self.disk_rate if self.disk_rate else 0.0

    def time_load(self, weights: Weights, merges_loras: bool) -> float:
        """Returns the seconds until weights are on the GPU. The first load reads them, as dynamic VRAM does."""
        if not self.disk_rate:
            return 0.0
        seconds = (
            weights.size / self.settings.copy_rate(self.index) if weights.is_in_ram else self.time_read(weights.size)
        )
        return seconds + self.lora_seconds * merges_loras

    def check_memory(self, trace: tracing.Trace) -> None:
        """Fails if a single product exceeds the GPU. A real call needs more, so a real GPU would fail too."""
        needed = max((work.memory_bytes for work in trace.works), default=0)
        if needed > self.memory_bytes - (self.settings.context_mib << 20):
            log("out-of-memory", needed)
            raise torch.cuda.OutOfMemoryError(f"CUDA out of memory. Tried to allocate {needed >> 20} MiB.")

    def read_agent_seconds(self) -> float:
        def read() -> float:
            files = self.pc.folder.glob(f"busy-{self.index}-*")
            return sum(float((file.read_bytes().split() or [b"0"])[0]) for file in files)

        return tracing.READER.submit(read).result()

    def occupy(self, begin: float, seconds: float) -> None:
        """Sleeps until work that was issued at begin has ended. The work of several threads does not overlap.

        An interrupt ends the work, because each of ComfyUI's layers checks for one.
        """
        before = self.read_agent_seconds()
        with self._lock:
            end = self._free_at = max(begin, self._free_at) + seconds
        while (left := end + self.read_agent_seconds() - before - time.perf_counter()) > 0:
            time.sleep(min(left, INTERRUPT_SECONDS))
            if comfy.model_management.processing_interrupted():
                self._free_at = 0.0
                comfy.model_management.throw_exception_if_processing_interrupted()
