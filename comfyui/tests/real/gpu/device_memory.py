# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Counts one process's memory on the PC of every_process.py, and publishes it to the PC's other processes."""

import mmap
import os
import sys
import threading
import weakref

MIB = 1 << 20
ACTIVATION_BYTES = 1536 * MIB  # Scaled weights leave this much free, because the narrow activations are not scaled.
SEGMENT_BYTES = 2 * MIB  # PyTorch's allocator asks the driver for multiples of this size.


class Memory:
    """A context and a caching allocator without fragmentation."""

    def __init__(self, machine):
        self.has_context = False
        self.allocated_bytes = 0
        self.reserved_bytes = 0
        self.peak_bytes = 0
        self._weight_bytes = 0  # Dynamic VRAM keeps weights outside PyTorch's allocator.
        self._copy_bytes = 0  # of weights in RAM
        self._read_bytes = 0
        self._scale = machine.settings.weight_scale
        self._fraction = 1.0
        self._machine = machine
        self._lock = threading.RLock()  # The garbage collector can release a tensor during an allocation.
        # A confined child can open no file for writing, but it keeps this mapping.
        name = f"usage-{os.getpid()}"
        temporary = machine.pc.folder / f"{name}.tmp"
        with open(temporary, "w+b", buffering=0) as file:
            file.write(_encode_usage([0] * len(machine.settings.gpus), 0, 0, 0))
            self._usage = mmap.mmap(file.fileno(), 0)
        temporary.replace(machine.pc.folder / f"{name}.json")
        self._publish()

    @property
    def total_bytes(self):
        return self._machine.settings.memory_mib[self._machine.gpu] * MIB

    def create_context(self):
        with self._lock:
            if self.has_context:
                return
            if self._machine.has_fault("no-context"):
                raise RuntimeError("CUDA error: CUDA-capable device(s) is/are busy or unavailable")
            if self._machine.pc.free_bytes(self._machine.gpu) < self._machine.settings.context_mib * MIB:
                raise RuntimeError("CUDA error: out of memory")
            self.has_context = True
            self._publish()

    def read_free_bytes(self):
        self.create_context()
        return max(0, self._machine.pc.free_bytes(self._machine.gpu))

    def set_fraction(self, fraction):
        self.create_context()
        self._fraction = fraction

    def count(self, storage):
        """Counts a new storage for as long as it exists, or raises PyTorch's OutOfMemoryError."""
        size = storage.nbytes()
        with self._lock:
            if self.allocated_bytes + size > self.reserved_bytes:
                self._reserve(size)
            self.allocated_bytes += size
            self.peak_bytes = max(self.peak_bytes, self.allocated_bytes)
        weakref.finalize(storage, self._release, size).atexit = False

    def add_weights(self, size):
        """Counts weights that dynamic VRAM has loaded. A negative size means that it has evicted them."""
        with self._lock:
            self._weight_bytes += self._scale * size
            self._publish()

    def fits_weight(self, size):
        return self._scale == 1 or self._scale * size + ACTIVATION_BYTES <= self.read_free_bytes()

    def add_copies(self, size):
        """Counts weights that dynamic VRAM has copied into RAM, or has evicted from there."""
        with self._lock:
            self._copy_bytes += self._scale * size
            self._publish()

    def count_file_read(self, size):
        with self._lock:
            self._read_bytes += self._scale * size
            self._publish()

    def empty_cache(self):
        with self._lock:
            self.reserved_bytes = _round_up(self.allocated_bytes)
            self._publish()

    def reset_peak(self):
        self.peak_bytes = self.allocated_bytes

    def describe(self):
        """Returns the counters of torch.cuda.memory_stats that ComfyUI reads."""
        return {
            "active_bytes.all.current": self.allocated_bytes,
            "allocated_bytes.all.current": self.allocated_bytes,
            "reserved_bytes.all.current": self.reserved_bytes,
        }

    def _reserve(self, size):
        wanted = _round_up(self.allocated_bytes + size)
        free = self.read_free_bytes()
        limit_bytes = self._fraction * self.total_bytes
        if wanted > limit_bytes or wanted - self.reserved_bytes > free:
            raise sys.modules["torch"].OutOfMemoryError(
                f"CUDA out of memory. Tried to allocate {size / MIB:.2f} MiB. {free // MIB} MiB are free, "
                f"{self.allocated_bytes // MIB} MiB are allocated, and {limit_bytes // MIB:.0f} MiB are allowed."
            )
        self.reserved_bytes = wanted
        self._publish()

    def _release(self, size):
        with self._lock:
            self.allocated_bytes -= size

    def _publish(self):
        context_bytes = self._machine.settings.context_mib * MIB if self.has_context else 0
        bytes_by_gpu = [0] * len(self._machine.settings.gpus)
        if gpu_bytes := context_bytes + self.reserved_bytes:
            bytes_by_gpu[self._machine.gpu] = gpu_bytes
        process_bytes = 0 if self._machine.role == "worker" else self._machine.settings.process_mib * MIB
        self._usage[:] = _encode_usage(
            bytes_by_gpu, self._weight_bytes, process_bytes + self._copy_bytes, self._read_bytes
        )


def _encode_usage(bytes_by_gpu, *sizes):
    """Returns a Usage of pc.py whose length does not depend on the numbers."""
    gpus = b",".join(b"%16d" % size for size in bytes_by_gpu)
    return b'{"gpus": [%s], "weights": %16d, "ram": %16d, "file_reads": %16d}' % (gpus, *sizes)


def _round_up(size):
    return -(-size // SEGMENT_BYTES) * SEGMENT_BYTES
