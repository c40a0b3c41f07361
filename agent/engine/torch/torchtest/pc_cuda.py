# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""The GPU stand-in inside a worker: torch.cuda for the PC that pc.py describes, computing on the CPU.

The worker's modules get a proxy in place of the module torch. It maps cuda:N to cpu:N and has its own torch.cuda.
PyTorch itself and other libraries see no GPU. Without the limits of pc_speed.py, its speeds mean nothing.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import driver
import pc
import pc_sparse
import pc_speed
import streams
import torch
import worker
from program import TOOLS

MIB = 1 << 20
ALLOCATION_ERROR = 2  # cudaErrorMemoryAllocation
OUT_OF_MEMORY = "CUDA error: out of memory"


class Cuda:
    """The replacement of torch.cuda, with a caching allocator. A device is an index into the visible GPUs."""

    OutOfMemoryError = torch.cuda.OutOfMemoryError

    def __init__(self, machine: pc.PC) -> None:
        self.pc, self.settings = machine, machine.settings()
        self.visible = visible_gpus(len(self.settings.gpus))
        count = len(self.visible)
        self.lock = threading.RLock()
        self.allocated, self.peak, self.reserved, self.fraction = [0] * count, [0] * count, [0] * count, [1.0] * count
        self.contexts: set[int] = set()
        self.grown: set[int] = set()  # contexts that include library_mib
        self.pinned: dict[int, int] = {}  # bytes by address
        self.pin_refused = False  # the next copy reports it
        self.current = 0  # the device that was named last
        self.timing: Any = pc_speed if self.settings.mflops else streams
        self.Event = self.timing.Event
        self.gpus = [
            pc_speed.GPU(self.settings, gpu, machine.folder / f"busy-{gpu}-{os.getpid()}") for gpu in self.visible
        ]

    def index(self, device: Any = None) -> int:
        index = device if device is None or isinstance(device, int) else torch.device(device).index
        self.current = self.current if index is None else index
        return self.current if index is None else index

    def model(self, device: Any = None) -> pc.Model:
        return self.settings.model(self.visible[self.index(device)])

    def total_bytes(self, index: int) -> int:
        return self.settings.memory_mib[self.visible[index]] * MIB

    def publish(self) -> None:
        usage = pc.Usage([0] * len(self.settings.gpus), sum(self.pinned.values()))
        for index in self.contexts:
            context_mib = self.settings.context_mib + (self.settings.library_mib if index in self.grown else 0)
            usage.gpus[self.visible[index]] = context_mib * MIB + self.reserved[index]
        self.pc.save(f"usage-{os.getpid()}", usage)

    def refuses(self, index: int, size: int) -> bool:
        """Reports whether the driver refuses an allocation. On Windows and WSL it pages instead."""
        return self.settings.system == "linux" and size > self.pc.free_bytes(self.visible[index])

    def create_context(self, device: Any) -> int:
        index = self.index(device)
        with self.lock:
            if index not in self.contexts:
                if self.refuses(index, self.settings.context_mib * MIB):
                    raise RuntimeError(OUT_OF_MEMORY)
                self.contexts.add(index)
                self.pc.record(f"context gpu={self.visible[index]} pid={os.getpid()}")
                self.publish()
        return index

    def allocate(self, index: int, size: int) -> None:
        with self.lock:
            self.create_context(index)
            self.grown.add(index)
            needed = self.allocated[index] + size
            if needed > self.reserved[index]:
                over_fraction = needed > self.fraction[index] * self.total_bytes(index)
                if over_fraction or self.refuses(index, needed - self.reserved[index]):
                    raise self.OutOfMemoryError(f"CUDA out of memory. Tried to allocate {size / MIB:.2f} MiB.")
                self.reserved[index] = needed
                self.publish()
            self.allocated[index], self.peak[index] = needed, max(self.peak[index], needed)

    def release(self, index: int, size: int) -> None:
        with self.lock:
            self.allocated[index] -= size

    def empty_cache(self) -> None:
        with self.lock:
            self.reserved = list(self.allocated)
            self.publish()

    def cudaHostRegister(self, address: int, size: int, flags: int) -> int:
        with self.lock:
            if sum(usage.pinned for usage in self.pc.usages().values()) + size > self.pc.settings().pin_mib * MIB:
                self.pin_refused = True
                self.pc.record(f"pin refused bytes={size}")
                return ALLOCATION_ERROR
            self.pinned[address] = size
            self.pc.record(f"pin bytes={size}")
            self.publish()
        return 0

    def cudaHostUnregister(self, address: int) -> int:
        with self.lock:
            self.pinned.pop(address, None)
            self.publish()
        return 0

    def cudart(self) -> Cuda:
        return self

    def is_available(self) -> bool:
        return bool(self.visible)

    def device_count(self) -> int:
        return len(self.visible)

    def current_device(self) -> int:
        return self.current

    def get_arch_list(self) -> list[str]:
        return sorted({model.arch for model in pc.MODELS.values() if model.is_amd == self.settings.model(0).is_amd})

    def get_device_capability(self, device: Any = None) -> tuple[int, int]:
        return self.model(device).capability

    def get_device_name(self, device: Any = None) -> str:
        return self.model(device).name

    def get_device_properties(self, device: Any = None) -> SimpleNamespace:
        index, model = self.index(device), self.model(device)
        return SimpleNamespace(
            name=model.name,
            total_memory=self.total_bytes(index),
            major=model.capability[0],
            minor=model.capability[1],
            uuid=pc.gpu_uuid(self.visible[index]),
            gcnArchName=model.arch if model.is_amd else model.name,
            is_integrated=0,
        )

    def mem_get_info(self, device: Any = None) -> tuple[int, int]:
        index = self.create_context(device)
        settings, gpu = self.pc.settings(), self.visible[index]
        unseen = 0 if settings.cuda_sees_others else settings.held_mib[gpu] * MIB
        return max(0, self.pc.free_bytes(gpu) + unseen), self.total_bytes(index)

    def set_per_process_memory_fraction(self, fraction: float, device: Any = None) -> None:
        if not isinstance(fraction, float) or not 0 <= fraction <= 1:
            raise ValueError(f"Invalid fraction value: {fraction}. Allowed range: 0~1")
        index = self.create_context(device)
        self.fraction[index] = fraction
        self.pc.record(f"fraction gpu={self.visible[index]} mib={round(fraction * self.total_bytes(index) / MIB)}")

    def memory_allocated(self, device: Any = None) -> int:
        return self.allocated[self.index(device)]

    def max_memory_allocated(self, device: Any = None) -> int:
        return self.peak[self.index(device)]

    def memory_reserved(self, device: Any = None) -> int:
        return self.reserved[self.index(device)]

    def reset_peak_memory_stats(self, device: Any = None) -> None:
        index = self.index(device)
        self.peak[index] = self.allocated[index]

    def set_device(self, device: Any) -> None:
        self.create_context(device)

    def synchronize(self, device: Any = None) -> None:
        self.create_context(device)

    @contextlib.contextmanager
    def device(self, device: Any) -> Iterator[None]:
        self.index(device)
        yield

    def Stream(self, device: Any = None) -> Any:
        self.create_context(device)
        return self.timing.Stream()

    def stream(self, stream: Any) -> Any:
        return stream

    def set_stream(self, stream: Any) -> None:
        """Work runs when it is issued, on any stream. Only the speed limits depend on the stream."""
        pc_speed.current.stream = stream

    def has_attention(self, kernel: str, dtype: torch.dtype) -> bool:
        """Reports whether the current device has an attention kernel, by the rules of PyTorch's sdp_utils.cpp."""
        model = self.model()
        if kernel not in self.settings.attention or kernel != "efficient" and dtype == torch.float32:
            return False
        if model.is_amd:
            experimental = os.environ.get("TORCH_ROCM_AOTRITON_ENABLE_EXPERIMENTAL") == "1"
            return kernel != "cudnn" and (model.arch == "gfx1100" or model.arch == "gfx1101" and experimental)
        return model.capability >= (8, 0) or kernel == "efficient" and dtype != torch.bfloat16


def visible_gpus(count: int) -> list[int]:
    """Returns the GPUs that CUDA_VISIBLE_DEVICES names by index or UUID."""
    names = {name: gpu for gpu in range(count) for name in (str(gpu), "GPU-" + pc.gpu_uuid(gpu))}
    wanted = os.environ.get("CUDA_VISIBLE_DEVICES")
    return list(range(count)) if wanted is None else [names[name] for name in wanted.split(",") if name in names]


class Torch:
    """The proxy of the module torch. Tensors from its factory functions count as a GPU's memory."""

    def __init__(self, cuda: Cuda) -> None:
        self.cuda = cuda
        amd = cuda.settings.model(0).is_amd
        self.version = SimpleNamespace(cuda=None if amd else "13.0", hip="7.1.0" if amd else None)
        for name in ("empty", "zeros", "ones", "full", "rand", "randn"):
            setattr(self, name, self.counted(getattr(torch, name)))

    def __getattr__(self, name: str) -> Any:
        return getattr(torch, name)

    def device(self, *name: Any) -> torch.device:
        device = torch.device(*name)
        return torch.device("cpu", device.index or 0) if device.type == "cuda" else device

    def counted(self, factory: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
        def create(*args: Any, device: Any = None, pin_memory: bool = False, **options: Any) -> torch.Tensor:
            device = self.device("cpu" if device is None else device)
            tensor = factory(*args, device=device.type, **options)
            storage = tensor.untyped_storage()
            if device.index is not None:
                self.cuda.allocate(device.index, storage.nbytes())
                weakref.finalize(storage, self.cuda.release, device.index, storage.nbytes())
            elif pin_memory:
                if self.cuda.cudaHostRegister(storage.data_ptr(), storage.nbytes(), 0):
                    raise RuntimeError(OUT_OF_MEMORY)
                weakref.finalize(storage, self.cuda.cudaHostUnregister, storage.data_ptr())
            return tensor

        return create


def replace_attention_checks(cuda: Cuda) -> None:
    backends = torch.backends.cuda

    def check(kernel: str, is_enabled: Callable[[], bool]) -> Callable[..., bool]:
        return lambda params, debug=False: is_enabled() and cuda.has_attention(kernel, params.query.dtype)

    backends.can_use_flash_attention = check("flash", backends.flash_sdp_enabled)
    backends.can_use_cudnn_attention = check("cudnn", backends.cudnn_sdp_enabled)
    backends.can_use_efficient_attention = check("efficient", backends.mem_efficient_sdp_enabled)
    backends.is_flash_attention_available = lambda: "flash" in cuda.settings.attention


def break_batch_invariance() -> None:
    """Makes linear layers sum in two parts that depend on the number of rows, as cuBLAS may with split-K kernels."""

    def addmm(bias: torch.Tensor, x: torch.Tensor, w: torch.Tensor, out: torch.Tensor | None = None) -> torch.Tensor:
        split = 1 + x.shape[0] % max(x.shape[1] - 1, 1)
        return torch.addmm(torch.addmm(bias, x[:, :split], w[:split]), x[:, split:], w[split:], out=out)

    TOOLS["addmm"] = addmm
    TOOLS["mm"] = lambda x, w, out=None: addmm(x.new_zeros(()), x, w, out)


def replace_commands(cuda: Cuda) -> None:
    """Gives the worker's commands the driver's faults and delays."""
    real, sparse = worker.Worker.do, pc_sparse.Memory()
    if cuda.settings.sparse:
        sparse.install(worker.Worker)

    def do(self: Any, session: Any, command: dict[str, Any]) -> None:
        if session.m is not cuda:
            real(self, session, command)
            return
        issued_at = time.perf_counter()
        if cuda.settings.sparse:
            sparse.do(command, self.buffers, lambda: real(self, session, command))
        elif command["op"] == "run":
            run_program(cuda, session, session.programs[command["p"]], lambda: real(self, session, command))
        else:
            if command["op"] in ("copy", "pack"):
                check_copy(cuda)
            if cuda.pc.settings().compute or command["op"] != "pack":
                real(self, session, command)
        if cuda.settings.mflops:
            cuda.gpus[cuda.index(session.device.torch)].occupy(command, session.programs, self.buffers, issued_at)

    worker.Worker.do = do


def check_copy(cuda: Cuda) -> None:
    if cuda.pin_refused:
        cuda.pin_refused = False
        raise RuntimeError(OUT_OF_MEMORY)
    if cuda.settings.system == "windows" and len(cuda.contexts) > 1 and cuda.pinned:
        raise RuntimeError("CUDA error: invalid argument")


def run_program(cuda: Cuda, session: Any, program: Any, run: Callable[[], None]) -> None:
    """Runs a program, and then sleeps if the driver would be paging."""
    index, begin = cuda.index(session.device.torch), time.perf_counter()
    settings = cuda.pc.settings()
    if settings.own_percent:
        cuda.pc.mark_work(cuda.visible[index])
    if settings.compute:
        run()
        cuda.allocate(index, program.temp)  # after the run, which shrinks the scratch buffer by this much
        cuda.release(index, program.temp)
    elif not cuda.settings.mflops:
        time.sleep(1e-4 + sum(flops for flops, _ in pc_speed.list_work(program)) / 50e12)
    if cuda.settings.system != "linux" and cuda.pc.free_bytes(cuda.visible[index]) < 0:
        time.sleep((cuda.pc.settings().paging_slowdown - 1) * (time.perf_counter() - begin))


def main(config: dict[str, Any]) -> None:
    cuda = Cuda(pc.PC(config["pc"]["folder"]))
    proxy = Torch(cuda)
    for name, module in list(sys.modules.items()):
        if name != __name__ and str(vars(module).get("__file__")).startswith("<distorch ") and "torch" in vars(module):
            vars(module)["torch"] = proxy
    replace_attention_checks(cuda)
    replace_commands(cuda)
    if not cuda.settings.batch_invariant:
        break_batch_invariance()
    find_devices = worker.find_devices
    worker.find_devices = lambda *args: {key: d for key, d in find_devices(*args).items() if d.kind != "streams"}
    driver.system = lambda: cuda.settings.system
    sys.modules[config["pc"]["main"]].main(config)
