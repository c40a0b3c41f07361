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

import bench_evening_memory as memory
import bench_evening_trace as tracing
import comfy.model_management
import folder_paths
import torch
from bench_evening_divided import Divider
from bench_evening_streams import Streams

INTERRUPT_SECONDS = 0.1  # A GPU finishes the work that has been issued.
HOST_RATE = 40e9  # Bytes per second of the RAM, for all slots together.
WEIGHT_FRACTION = 0.75  # Of a GPU's memory. The rest is for activations and the driver.
PROCESS_BYTES = 2 * 10**9  # The RAM of ComfyUI or a child, without weights.
BASE = Path(folder_paths.base_path)
IS_CHILD = bool(os.environ.get("DISTORCH_LOOKAHEAD_CHILD"))
SELECTED_UUID = os.environ.get("CUDA_VISIBLE_DEVICES", "").removeprefix("GPU-")  # of a child


def log(event: str, detail: object) -> None:
    if IS_CHILD:
        return
    with open(BASE / "local-gpu.txt", "a", encoding="utf-8") as file:
        print(event, detail, file=file)


@dataclasses.dataclass(slots=True)
class Weights:
    """The weights that a stand-in would have. With slots, distorch takes no field for a setting of the model."""

    size: int  # In bytes, with 16 bits for each value.
    name: str  # It is equal in all processes.
    stored_size: int  # In bytes, as the files have them.
    is_in_ram: bool = False
    has_loras: bool = False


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
        diffusion_mflops = int(self.settings.mflops * (config.get("kernel_speedup") or 1))
        self.diffusion_settings = dataclasses.replace(self.settings, mflops=diffusion_mflops)
        self.slot_rate = min(self.settings.copy_rate(self.index), HOST_RATE / len(uuids))
        rates = tracing.pc_cost.Rates(*self.diffusion_settings.compute_rates(self.index))
        self.divider = Divider(Streams(rates, self.slot_rate), has_file_cache=bool(config.get("file_cache")))
        self.vram = memory.VRAM(int(WEIGHT_FRACTION * self.memory_bytes))
        self.file_cache = None
        if path := config.get("file_cache"):
            capacity = self.ram_bytes * 4 // 5 - PROCESS_BYTES * len(uuids)
            self.file_cache = memory.FileCache(path, capacity, self.disk_rate)
        self.traces = tracing.TraceCache(Path(config["traces"]))
        self._lock = threading.Lock()
        self._free_at = 0.0  # The work that this process has issued ends then.

    def time_read(self, name: str, start: int, end: int) -> float:
        """Returns the seconds until a range of a file's bytes is in RAM."""
        if self.file_cache is None:
            return (end - start) / self.disk_rate if self.disk_rate else 0.0
        now = time.perf_counter()
        return self.file_cache.read(name, start, end, now) - now

    def time_load(self, weights: Weights) -> float:
        """Returns the seconds until weights are on the GPU. The first load reads them, as dynamic VRAM does."""
        if not self.disk_rate or self.file_cache is not None:  # With a file cache, each call pays in fetch_weights.
            return 0.0
        rate = self.settings.copy_rate(self.index) if weights.is_in_ram else self.disk_rate
        return weights.size / rate + self.lora_seconds * weights.has_loras

    def fetch_weights(self, weights: Weights) -> float:
        """Waits for the disk and for LoRAs before a call, as far as its weights are not resident.

        Returns the seconds of their transfer, which overlaps the call.
        """
        size = weights.stored_size
        missing = 0 if self.file_cache is None else self.vram.use(weights.name, size)
        if missing:
            seconds = self.time_read(weights.name, size - missing, size)
            seconds += self.lora_seconds * weights.has_loras * missing / size
            log("fetch", f"{missing / 1e9:.2f} GB of {weights.name} after {seconds:.4f} s")
            self.occupy(time.perf_counter(), seconds)
        return missing / self.slot_rate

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
