# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Gives a CUDA build of PyTorch one simulated GPU, on a machine that has none.

Tensors on it are plain torch.Tensor objects whose device is cuda:0. Their memory is host memory, and their kernels are
the CPU's. So results equal those of the CPU bit for bit, while all code that asks for a device sees a GPU. Like a real
GPU, it rejects operands on different devices. It simulates neither speed nor the limits of CUDA's own kernels.

Call install() before ComfyUI is imported.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import types
import warnings
from collections.abc import Callable
from typing import Any

import torch
from torch.utils._python_dispatch import _disable_current_modes

GPU, CPU = torch.device("cuda", 0), torch.device("cpu")
MEMORY = 24 << 30
# Composite operations whose C++ code would ask the driver. All other composite operations decompose as on a real GPU.
ASK_THE_DRIVER = {
    "scaled_dot_product_attention",
    "batch_norm",
    "instance_norm",
    "rms_norm",
    "grid_sampler",
    "_convolution",
}
# These only change or read a tensor's description, so PyTorch's own kernels work.
METADATA = {
    "set_",
    "is_set_to",
    "is_pinned",
    "_pin_memory",
    "is_same_size",
    "_unsafe_view",
    "unsafe_split",
    "_has_same_storage_numel",
}
ACCEPT_CPU_OPERANDS = {"copy_", "_to_copy", "index", "index_put", "index_put_", "_index_put_impl_", "_unsafe_index"}

# Cases may patch these two.
properties = types.SimpleNamespace(
    name="NVIDIA GeForce RTX 4090", major=8, minor=9, total_memory=MEMORY, uuid="0", multi_processor_count=128
)
state = types.SimpleNamespace(free_bytes=MEMORY - (1 << 30))

_generator = torch.Generator()  # The GPU's global one.
_library = torch.library.Library("aten", "IMPL")  # Its kernels are registered for as long as it exists.


def install(choose_kernel: Callable = lambda op, base: op, on_allocation: Callable = lambda storage: None) -> None:
    """choose_kernel returns the function that computes an operation on the CPU. on_allocation gets each new storage."""
    if not torch.version.cuda:
        raise SystemExit(f"the simulated GPU needs a CUDA build of PyTorch, and this is {torch.__version__}")
    torch.cuda._lazy_init = lambda: None
    torch._C._ensureCUDADeviceGuardSet()
    torch._C._set_only_lift_cpu_tensors(True)  # torch.tensor(..., device="cuda") then copies through the dispatcher
    _replace_module()
    _replace_kernels(choose_kernel, on_allocation)


def _replace_module() -> None:
    """Replaces the functions of torch.cuda that would ask the driver."""
    answers = {
        **dict.fromkeys(
            (
                "synchronize",
                "empty_cache",
                "ipc_collect",
                "set_device",
                "set_per_process_memory_fraction",
            )
        ),
        **dict.fromkeys(("is_available", "is_bf16_supported"), True),
        **dict.fromkeys(("is_initialized", "is_current_stream_capturing"), False),
        "device_count": 1,
        "current_device": 0,
        "get_device_name": properties.name,
        "get_device_properties": properties,
        "get_device_capability": (properties.major, properties.minor),
        "get_allocator_backend": "native",
        "memory_stats": collections.defaultdict(int),
        "memory_summary": "",
        "current_stream": _Stream(),
        "cudart": types.SimpleNamespace(cudaHostRegister=lambda *_: 0, cudaHostUnregister=lambda *_: 0),
    }
    for function, answer in answers.items():
        setattr(torch.cuda, function, lambda *_, answer=answer, **__: answer)
    torch.cuda.get_rng_state = lambda *_: _generator.get_state()
    torch.cuda.set_rng_state = lambda state, *_: _generator.set_state(state)
    torch.cuda.manual_seed = torch.cuda.manual_seed_all = lambda seed: _generator.manual_seed(int(seed))
    torch.cuda.mem_get_info = lambda *_: (state.free_bytes, MEMORY)
    torch.cuda.Stream = torch.cuda.Event = _Stream
    torch.cuda.stream = lambda stream: contextlib.nullcontext()
    torch.backends.cudnn.version = lambda: 91900
    for backend in ("flash", "cudnn", "efficient"):
        setattr(torch.backends.cuda, f"can_use_{backend}_attention", lambda *_, **__: False)
    generator = torch.Generator
    torch.Generator = _GeneratorType("Generator", (), {"real": generator, "__module__": "torch"})  # It is no pack's.


class _GeneratorType(type):
    """A torch.Generator for any device is the CPU's."""

    def __call__(cls, device: Any = "cpu") -> Any:
        return cls.real()

    def __instancecheck__(cls, value: Any) -> bool:
        return isinstance(value, cls.real)


class _Stream(contextlib.nullcontext):
    """A stream or an event. All work is done when it is issued, so nothing waits."""

    cuda_stream = 0

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__()

    def wait_stream(self, *args: Any) -> None:
        pass

    def record_event(self) -> Any:
        return self

    wait_event = record = synchronize = wait_stream


def _replace_kernels(choose_kernel: Callable, on_allocation: Callable) -> None:
    """Registers a CUDA kernel for every operation that computes values."""
    has = torch._C._dispatch_has_kernel_for_dispatch_key
    for name in torch._C._dispatch_get_all_op_names():
        namespace, _, rest = name.partition("::")
        base, _, overload = rest.partition(".")
        if namespace != "aten" or base in METADATA or base.startswith("sym_"):
            continue
        op = getattr(getattr(torch.ops.aten, base), overload or "default")
        is_leaf = any(
            has(name, key) for key in ("CUDA", "CompositeExplicitAutograd", "CompositeExplicitAutogradNonFunctional")
        )
        if base in ASK_THE_DRIVER or is_leaf and not op.is_view and torch.Tag.inplace_view not in op.tags:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                compute = choose_kernel(op, base)
                if torch.Tag.nondeterministic_seeded in op.tags and "attention" not in base:
                    compute = functools.partial(_draw_from_own_generator, compute)
                _library.impl(op, _make_kernel(op, base, compute, on_allocation), "CUDA")


def _draw_from_own_generator(compute: Callable, /, *args: Any, **kwargs: Any) -> Any:
    """Gives a CPU's kernel the GPU's global generator. On a real GPU, a draw leaves the CPU's generator alone."""
    if kwargs.get("generator") is not None:
        return compute(*args, **kwargs)
    of_cpu = torch.get_rng_state()
    torch.set_rng_state(_generator.get_state())
    try:
        return compute(*args, **kwargs)
    finally:
        _generator.set_state(torch.get_rng_state())
        torch.set_rng_state(of_cpu)


def _map(function: Any, value: Any) -> Any:
    if isinstance(value, (list, tuple)):
        return type(value)([_map(function, v) for v in value])
    return {k: _map(function, v) for k, v in value.items()} if isinstance(value, dict) else function(value)


def _make_kernel(op: Any, base: str, compute: Callable, on_allocation: Callable) -> Any:
    """Returns a kernel that runs compute on the same memory. base is the operation's name without its overload."""

    def allocate(host: torch.Tensor) -> torch.Tensor:
        tensor = share_with_gpu(host)
        on_allocation(tensor.untyped_storage())
        return tensor

    def kernel(*args: Any, **kwargs: Any) -> Any:
        originals: dict[int, tuple] = {}  # by the id of the tensor that the CPU's kernel gets

        def lower(value: Any) -> Any:
            if isinstance(value, torch.device):
                return CPU
            if not isinstance(value, torch.Tensor):
                return value
            if not value.is_cuda and value.dim() and base not in ACCEPT_CPU_OPERANDS:
                raise RuntimeError(
                    f"Expected all tensors to be on the same device, but found cuda:0 and {value.device} in {op}"
                )
            host = _on_host(value) if value.is_cuda else value
            originals[id(host)] = value, host
            return host

        def lift(value: Any) -> Any:
            if not isinstance(value, torch.Tensor):
                return value
            if id(value) in originals and op._schema.is_mutable:
                original = originals[id(value)][0]
                return original if original.shape == value.shape else original.set_(allocate(value))
            return allocate(value) if target.type == "cuda" else value

        target = kwargs.get("device") or (args[0].device if base == "_to_copy" else GPU)
        if target.type == "meta":
            return torch.empty_like(_on_host(args[0]), device="meta", dtype=kwargs.get("dtype"))
        with _disable_current_modes(), torch._C.DisableTorchFunction():
            kwargs.pop("pin_memory", None)
            return _map(lift, compute(*_map(lower, args), **_map(lower, kwargs)))

    return kernel


def _on_host(t: torch.Tensor) -> torch.Tensor:
    """Returns a CPU tensor that shares a GPU tensor's memory."""
    storage = t.untyped_storage()
    if not hasattr(storage, "host"):
        raise RuntimeError("a CUDA kernel got a tensor without memory; on a real GPU this is an illegal memory access")
    host = torch.empty(0, dtype=t.dtype).set_(storage.host, t.storage_offset(), t.shape, t.stride())
    return host.conj() if t.is_conj() else host


def share_with_gpu(t: torch.Tensor) -> torch.Tensor:
    """Returns a GPU tensor that shares a CPU tensor's memory."""
    host = t.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(host.data_ptr(), GPU, host.nbytes())
    storage.host = host  # keeps the memory for as long as any view exists
    layout = {"dtype": t.dtype, "size": t.shape, "stride": t.stride(), "storage_offset": t.storage_offset()}
    return torch._C._construct_CUDA_Tensor_From_Storage_And_Metadata(layout, storage)
