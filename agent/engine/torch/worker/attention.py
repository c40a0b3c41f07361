# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""Attention on GPUs: the choice of PyTorch's back end, attention in parts, and the 8-bit kernel of comfy-kitchen."""

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import emulation
import kernels
import torch

BACKEND_NUMBERS = {"math": 0, "flash": 1, "efficient": 2, "cudnn": 3}  # as in torch.nn.attention.SDPBackend
HAS_PRIORITIES = hasattr(torch._C, "_set_sdp_priority_order")
USUAL_HEAD_SIZE = 128  # The numerics class names the back end for this size.
PART_BYTES = 128 << 20  # Attention in parts aims at temporaries of this size.
SCORE_BYTES = 10  # The math back end holds each score twice in float32, and a flag.
QUERY_TILE = 32


def can_run(backend: str, device: torch.device, dtype: torch.dtype, head_size: int, masked: bool) -> bool:
    """Reports whether PyTorch has a back end for a GPU. The answer is False for a back end that pin() disabled."""
    if backend == "cudnn" and not HAS_PRIORITIES:  # Such a PyTorch would choose another back end first.
        return False
    cuda = torch.backends.cuda
    with torch.cuda.device(device):  # PyTorch answers for the current GPU.
        q = torch.empty((1, 128, 2, head_size), dtype=dtype, device=device).transpose(1, 2)
        mask = torch.empty((1, 1, 128, 128), dtype=dtype, device=device) if masked else None
        arguments = (q, q, q, mask, 0.0, False)
        params = (
            cuda.SDPAParams(*arguments, False)
            if hasattr(cuda.SDPAParams, "enable_gqa")
            else cuda.SDPAParams(*arguments)  # type: ignore[call-arg]
        )
        return bool(getattr(cuda, f"can_use_{backend}_attention")(params))


def is_expected(backend: str, device: torch.device, dtype: torch.dtype, masked: bool) -> bool:
    """Reports whether an NVIDIA GPU should have a back end, by its generation and by what PyTorch was built with."""
    if backend == "efficient":
        return True
    if dtype == torch.float32 or torch.cuda.get_device_properties(device).major < 8:
        return False
    if backend == "cudnn":
        return HAS_PRIORITIES
    # PyTorch 2.4 cannot be asked. It has flash attention except on Windows.
    is_built = getattr(torch.backends.cuda, "is_flash_attention_available", lambda: sys.platform != "win32")
    return not masked and bool(is_built())


def is_supported(backend: str, device: torch.device, dtype: torch.dtype, head_size: int, masked: bool) -> bool:
    """Is like can_run, but does not fail on a GPU that another program has filled.

    can_run creates a CUDA context of a few hundred MB, even on a GPU that the agent will not use. It is therefore
    skipped where the build and the generation decide. Support for cuDNN also depends on that library's version.
    """
    is_nvidia = not torch.version.hip
    expected = is_nvidia and is_expected(backend, device, dtype, masked)
    if is_nvidia and head_size == USUAL_HEAD_SIZE and not masked and not (backend == "cudnn" and expected):
        return expected
    try:
        return can_run(backend, device, dtype, head_size, masked)
    except RuntimeError:
        return expected


def select(wanted: str, gpus: Sequence[tuple[torch.device, Any]]) -> str:
    """Pins the back end that the setting agent.torch.attention stands for, and returns its name.

    PyTorch has one order of back ends for the whole process. "auto" selects the first back end of ComfyUI's order
    that one of the GPUs can run. Each GPU is given with its properties.
    """
    if wanted == "auto":
        order = ["flash", "cudnn", "efficient"]
        if not torch.version.hip and all(properties.major in (9, 10) for _, properties in gpus):
            order = ["cudnn", "flash", "efficient"]  # cuDNN is the fastest on Hopper and data-centre Blackwell.
        pin("cudnn")
        torch.backends.cuda.enable_flash_sdp(True)
        usable = (b for b in order for gpu, _ in gpus if is_supported(b, gpu, torch.float16, USUAL_HEAD_SIZE, False))
        wanted = next(usable, "efficient" if gpus else "flash")
    pin(wanted)
    return wanted


def pin(backend: str) -> None:
    """Makes PyTorch try one back end, then efficient, then math."""
    cuda = torch.backends.cuda
    # The CPU's kernel has the same switch as flash.
    cuda.enable_flash_sdp(backend == "flash" or HAS_PRIORITIES or not torch.cuda.is_available())
    cuda.enable_mem_efficient_sdp(backend != "math")
    cuda.enable_math_sdp(True)
    if hasattr(cuda, "enable_cudnn_sdp"):
        cuda.enable_cudnn_sdp(backend == "cudnn")
    if HAS_PRIORITIES:
        torch._C._set_sdp_priority_order(list(dict.fromkeys([BACKEND_NUMBERS[backend], 2, 0, 1, 3])))


def find_backend(pinned: str, device: torch.device, dtype: torch.dtype, head_size: int, masked: bool) -> str:
    """Returns the back end that PyTorch uses for such an attention after pin(pinned)."""
    if pinned == "math":
        return "math"
    return next((b for b in (pinned, "efficient") if is_supported(b, device, dtype, head_size, masked)), "math")


@dataclass(frozen=True)
class Parts:
    """The division of an attention into calls. Each call has all keys, so no softmax is merged from parts."""

    heads: int
    rows: int
    temporary_bytes: int  # of one call


def plan_parts(shape: Sequence[int], keys: int, dtype: torch.dtype, is_math: bool) -> Parts:
    """Divides an attention whose queries have the shape [batch, rows, heads, head size].

    dtype is that of the calls. The fused back ends need only converted copies of the operands and the result. The
    math back end also needs the scores, and two more copies of the operands in float32.
    """
    batch, rows, heads, size = shape
    element_bytes = dtype.itemsize + (8 if is_math else 0)
    key_bytes = batch * 2 * keys * size * element_bytes
    row_bytes = batch * (2 * size * element_bytes + 4 + (SCORE_BYTES * keys if is_math else 0))
    if is_math and key_bytes + rows * row_bytes > PART_BYTES:
        max_rows = max(PART_BYTES - key_bytes, PART_BYTES // 2) // row_bytes
        rows = emulation.part_size(rows, max_rows, QUERY_TILE)
    head_bytes = key_bytes + rows * row_bytes
    heads = emulation.part_size(heads, PART_BYTES // head_bytes, 1)
    return Parts(heads, rows, heads * head_bytes + 8 * 512)  # The allocator rounds each tensor up to 512 bytes.


def attend_unfused(*tensors: Any, scale: float) -> torch.Tensor:
    """Calls the math back end. PyTorch's switches for back ends would apply to all threads."""
    return torch.ops.aten._scaled_dot_product_attention_math.default(*tensors, scale=scale)[0]


def attend_in_parts(
    q: torch.Tensor,
    k: torch.Tensor,
    v: torch.Tensor,
    mask: Any,
    out: torch.Tensor,
    scale: float,
    heads: int,
    rows: int,
    dtype: torch.dtype,
    force_math: bool = False,
) -> None:
    """Computes attention in dtype, for a number of heads and query rows at a time.

    Tensors are [batch, heads, rows, head size]. The mask is [batch, rows, keys], [batch, heads, rows, keys] or None.
    """
    attend = attend_unfused if force_math else torch.nn.functional.scaled_dot_product_attention
    if mask is not None:
        mask = mask.to(dtype, copy=True).clamp_(min=torch.finfo(dtype).min)
        mask = (mask.unsqueeze(1) if mask.dim() == 3 else mask).expand(-1, -1, q.shape[2], k.shape[2])
    for head in range(0, q.shape[1], heads):
        group = slice(head, head + heads)
        keys, values, factor = k[:, group].to(dtype), v[:, group], None
        masks = mask[:, group] if mask is not None and mask.shape[1] > 1 else mask
        if dtype != v.dtype:
            values, factor = emulation.normalise(values, (2, 3), dtype)
        for row in range(0, q.shape[2], rows):
            span = slice(row, row + rows)
            part = attend(
                q[:, group, span].to(dtype), keys, values, None if masks is None else masks[:, :, span], scale=scale
            )
            if factor is None:
                out[:, group, span].copy_(part)
            else:
                torch.mul(part, factor, out=out[:, group, span])
            del part
        del keys, values


@dataclass(frozen=True)
class Int8Attention(kernels.Kernel):
    """comfy-kitchen's 8-bit attention. Neighbouring queries share a scale, within blocks of row_alignment rows."""

    attend: Callable[..., torch.Tensor]  # takes q, k and v as [batch, heads, rows, head size], and scale=

    @staticmethod
    def supports(head_size: int, masked: bool) -> bool:
        """Reports whether a step uses the kernel.

        For larger heads and for masks, the library chooses its layout by the number of queries.
        """
        return head_size <= 128 and not masked

    @staticmethod
    def temporary_bytes(shape: Sequence[int], keys: int, dtype: torch.dtype) -> int:
        """Returns the peak allocation of a call, with its result, for queries [batch, rows, heads, head size]."""
        batch, rows, heads, size = shape
        padded_size = 64 if size <= 64 else 128
        rows, keys = rows + 127, keys + 127
        per_column = rows + 2 * keys + 4  # int8 codes, and a scale of V
        per_column += rows * (2 if dtype.itemsize == 2 else 6)  # A float32 result is converted from bf16.
        if padded_size != size:
            per_column += (rows + 2 * keys) * dtype.itemsize
        return batch * heads * (padded_size * per_column + rows + keys) + 16 * 512


@kernels.register("attention", "int8")
def load_int8(device: torch.device) -> Int8Attention:
    """Loads the kernel. It has no slow back end to fall back to."""
    kitchen, version = kernels.import_kitchen()
    if not hasattr(kitchen, "int8_attention_is_available"):
        raise kernels.UnavailableError(f"comfy-kitchen {version} has no int8_attention; update ComfyUI")
    if not kitchen.int8_attention_is_available(device):
        raise kernels.UnavailableError(
            f"comfy-kitchen {version} has no 8-bit attention for this device; it needs an RTX 20 or newer GPU and "
            "PyTorch for CUDA 13, or an AMD GPU since RDNA 3"
        )
    backend = "hip" if torch.version.hip else "cuda"
    return Int8Attention(f"comfy-kitchen-{version}-{backend}", 128, kitchen.int8_attention)
