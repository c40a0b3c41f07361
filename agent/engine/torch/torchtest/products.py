# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""A worker module for tests of the fused linear kernels on a CPU.

It supplies the products of mxfp8 and nvfp4, which PyTorch has only on a GPU, and checks their operands as cuBLAS does.
It also counts the operations of each run, and can change comfy-kitchen. The test steers it through two JSON files.
"""

import contextlib
import json
import pathlib
import sys
from collections.abc import Iterator
from typing import Any
from unittest import mock

import comfy_kitchen
import kernels
import torch
from comfy_kitchen.backends import eager
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves

FOLDER = pathlib.Path(sys.modules["products_folder"].PATH)
REAL_SCALED_MM = torch.nn.functional.scaled_mm
Worker = sys.modules["worker"].Worker


def dequantise(codes: torch.Tensor, scales: Any) -> torch.Tensor:
    """Returns an operand in float64, by comfy-kitchen's own reading of tiled scales."""
    is_fp4 = isinstance(scales, list)
    block_scales = scales[0] if is_fp4 else scales
    rows, columns = codes.shape[0], codes.shape[1] * (2 if is_fp4 else 1)
    assert codes.is_contiguous() and block_scales.is_contiguous(), "operands must be contiguous"
    assert rows % 16 == 0 and columns % 32 == 0, f"an operand is {rows} by {columns}"
    assert codes.data_ptr() % 16 == 0 and block_scales.data_ptr() % 16 == 0, "operands must be aligned"
    tiles = -(-rows // 128) * -(-columns // (64 if is_fp4 else 128))
    assert block_scales.numel() == 512 * tiles, "scales must fill whole tiles"
    assert block_scales.dtype == (torch.float8_e4m3fn if is_fp4 else torch.float8_e8m0fnu)
    if is_fp4:
        out = eager.dequantize_nvfp4(codes.view(torch.uint8), scales[1], block_scales, torch.float32)
    else:
        out = eager.dequantize_mxfp8(codes, block_scales, torch.float32)
    return torch.as_tensor(out, dtype=torch.float64)


def scaled_mm(
    a: torch.Tensor, b: torch.Tensor, *, scale_a: Any, scale_b: Any, bias: Any, output_dtype: torch.dtype, **_: Any
) -> torch.Tensor:
    """Stands in for torch.nn.functional.scaled_mm with tiled block scales."""
    assert bias is None or bias.dtype == output_dtype != torch.float32, "cuBLAS adds a bias only in 16 bits"
    out = torch.empty(a.shape[0], b.shape[1], dtype=output_dtype)
    with _disable_current_modes():  # A GPU allocates only the result.
        sums = dequantise(a, scale_a) @ dequantise(b.t(), scale_b).t()
        return out.copy_(sums if bias is None else sums + bias)


class Counter(TorchDispatchMode):
    """Counts the operations that move data and their bytes, inside and outside of int8_linear, and the peak memory."""

    active: "Counter | None" = None

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call, unused-ignore]
        self.counts = dict.fromkeys(("Calls", "OpsInside", "BytesInside", "OpsOutside", "BytesOutside", "Peak"), 0)
        self.place = "Outside"
        self.allocated: list[tuple[StorageWeakRef, int]] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        out = func(*args, **(kwargs or {}))
        inputs, outputs = (
            [t for t in tree_leaves(tree) if isinstance(t, torch.Tensor)] for tree in ((args, kwargs), out)
        )
        known = {t.untyped_storage().data_ptr() for t in inputs}
        fresh = [t.untyped_storage() for t in outputs if t.numel() and t.untyped_storage().data_ptr() not in known]
        self.allocated = [a for a in self.allocated if not a[0].expired()] + [
            (StorageWeakRef(s), s.nbytes()) for s in fresh
        ]
        self.counts["Peak"] = max(self.counts["Peak"], sum(n for _, n in self.allocated))
        if fresh or func._schema.is_mutable:
            touched = {id(t): t for t in inputs + outputs}
            self.counts["Ops" + self.place] += 1
            self.counts["Bytes" + self.place] += sum(t.numel() * t.element_size() for t in touched.values())
        return out


def int8_linear(
    x: Any, weight: Any, scales: Any, bias: Any, out_dtype: Any, convrot: bool, convrot_groupsize: int
) -> Any:
    """Calls the eager int8_linear, after checking that the CUDA back end would use its main kernels."""
    assert x.shape[0] > 2 and weight.shape[0] % 32 == 0 and scales.numel() == weight.shape[0]
    assert all(t.is_contiguous() and t.data_ptr() % 16 == 0 for t in (x, weight, scales))
    counter = Counter.active or Counter()
    counter.counts["Calls"] += 1
    with mock.patch.object(counter, "place", "Inside"):
        return REAL_INT8_LINEAR(x, weight, scales, bias, out_dtype, convrot, convrot_groupsize)


def int8_linear_by_rows(
    x: Any, weight: Any, scales: Any, bias: Any, out_dtype: Any, convrot: bool, convrot_groupsize: int
) -> Any:
    """Is an int8_linear that is not batch-invariant."""
    return REAL_INT8_LINEAR(x, weight, scales, bias, out_dtype, convrot, convrot_groupsize) + x.shape[0] / 64


def settings() -> dict[str, Any]:
    """Returns the test's current settings."""
    return dict(json.loads((FOLDER / "settings.json").read_text()))


def backend_on_cuda_12(_: Any, real: Any = kernels.kitchen_backend) -> Any:
    """Chooses the back end for an NVIDIA GPU under a PyTorch for CUDA 12."""
    with mock.patch.multiple(torch.version, cuda="12.8", hip=None):
        return real(torch.device("cuda"))


@contextlib.contextmanager
def changed_library(fault: str) -> Iterator[None]:
    """Loads kernels from a faulty installation."""
    changes: dict[str, Any] = {
        "missing": mock.patch.dict(sys.modules, comfy_kitchen=None),
        "old": mock.patch("importlib.metadata.version", return_value="0.2.8"),
        "renamed parameter": mock.patch.object(
            eager, "int8_linear", lambda x, weight, scales, bias, out_dtype, rotate: x
        ),
        "no back end": mock.patch.object(kernels, "kitchen_backend", return_value="cuda"),
        "falls back": mock.patch.object(kernels, "kitchen_backend", return_value="alias"),
        "depends on rows": mock.patch.object(eager, "int8_linear", int8_linear_by_rows),
        "CUDA 12": mock.patch.object(kernels, "kitchen_backend", backend_on_cuda_12),
        "Ampere": mock.patch.multiple(sys.modules["linear"], is_nvidia=lambda _: True),
        "no tiled products": mock.patch.object(torch.nn.functional, "scaled_mm", REAL_SCALED_MM),
    }
    comfy_kitchen.registry.register("alias", eager, {"int8_linear": None})
    ampere = mock.patch.object(torch.cuda, "get_device_capability", return_value=(8, 6))
    kernels.import_kitchen.cache_clear()
    with (
        mock.patch.dict(kernels.LOADED, clear=True),
        mock.patch.object(eager, "int8_linear", REAL_INT8_LINEAR),
        ampere,
        changes[fault],
    ):
        try:
            yield
        finally:
            kernels.import_kitchen.cache_clear()


def ask_compile(self: Any, msg: Any, real: Any = Worker.ask_compile) -> Any:
    """Compiles a segment, with the fault that the test has set."""
    fault = settings()["Fault"]
    with changed_library(fault) if fault else contextlib.nullcontext():
        return real(self, msg)


def do_run(self: Any, session: Any, cmd: Any, real: Any = Worker.do_run) -> None:
    """Runs a segment, and writes its counts if the test has asked for them."""
    if not settings()["Count"]:
        real(self, session, cmd)
        return
    with Counter() as counter, mock.patch.object(Counter, "active", counter):
        real(self, session, cmd)
    (FOLDER / "counts.json").write_text(json.dumps(counter.counts))


REAL_INT8_LINEAR, eager.int8_linear = eager.int8_linear, int8_linear
torch.nn.functional.scaled_mm = scaled_mm  # type: ignore[assignment, unused-ignore]
vars(torch)["int8_mm"] = torch._int_mm  # comfy-kitchen prefers this name, and streams.py restricts the other one
Worker.ask_compile, Worker.do_run = ask_compile, do_run
