# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""Lists the kernels of PyTorch that recorded graphs avoid on some GPUs. ComfyUI avoids the same ones."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

import emulation
import torch

AMD_BEFORE_RDNA3 = re.compile(r"gfx(80\d|90[0-6c]|10[0-3]\d)\b")  # gfx908 and gfx90a are data-centre GPUs with bf16
AMD_MAX_FUSED_HEAD_SIZE = 256  # The fused attention crashes on the wider heads of VAEs.
# From version 2.9 on, PyTorch does not give 16-bit conv3d to these versions of cuDNN, and unfolds the input instead.
CUDNN_WITHOUT_CONV3D = range(90800, 91500)
MIN_CUDNN_FOR_DIRECT_CONV3D = 91002


@dataclass(frozen=True)
class Rules:
    """The differences from PyTorch's own choice of kernels. The default has none."""

    emulated: tuple[torch.dtype, ...] = ()  # 16-bit dtypes that the GPU multiplies slowly or wrongly
    unfolds: bool = False  # every convolution may unfold its input (im2col)
    unfolds_half_conv3d: bool = False
    calls_cudnn_for_half_conv3d: bool = False
    uses_library: bool = True  # convolutions may use cuDNN or MIOpen
    max_fused_head_size: int | None = None
    missing: tuple[torch.dtype, ...] = ()  # dtypes that the GPU does not have at all

    def describe(self) -> dict[str, Any]:
        """Returns the device's fields in the worker's hello. The rest of a numerics class names the GPU and PyTorch."""
        has_strips = bool(self.emulated) or self.unfolds or self.unfolds_half_conv3d
        return {
            "emulated": ["bf16" if dtype == torch.bfloat16 else "f16" for dtype in self.emulated],
            "recorded_suffix": "/strips" * has_strips + "/direct-conv3d" * self.calls_cudnn_for_half_conv3d,
        }


def find(kind: str, device: torch.device) -> Rules:
    """Returns the rules of a device. It creates no CUDA context."""
    if kind == "rocm":
        return for_amd(torch.cuda.get_device_properties(device))
    if kind == "mps":
        return Rules(missing=(torch.float64, torch.complex128))
    if kind != "cuda":
        return Rules()
    major, minor = map(int, re.findall(r"\d+", torch.__version__)[:2])
    try:
        cudnn = torch.backends.cudnn.version()
    except RuntimeError:  # The library is not the one that PyTorch was built with.
        cudnn = None
    return for_nvidia(torch.cuda.get_device_properties(device), (major, minor), cudnn)


def for_amd(properties: Any) -> Rules:
    """From RDNA 3 on, MIOpen is off, because it can search for minutes at each new size."""
    is_old = bool(AMD_BEFORE_RDNA3.match(properties.gcnArchName))
    emulated = (torch.bfloat16,) if is_old else ()
    return Rules(emulated, unfolds=True, uses_library=is_old, max_fused_head_size=AMD_MAX_FUSED_HEAD_SIZE)


def for_nvidia(properties: Any, pytorch: tuple[int, int], cudnn: int | None) -> Rules:
    """cudnn is the library's version, or None if it is missing or unknown."""
    by_product_dtype = {None: (), torch.float16: (torch.bfloat16,), torch.float32: (torch.bfloat16, torch.float16)}
    emulated = by_product_dtype[emulation.product_dtype(properties)]
    if cudnn is None:
        return Rules(emulated, unfolds=True)
    if pytorch < (2, 9) or cudnn not in CUDNN_WITHOUT_CONV3D:
        return Rules(emulated)
    is_direct = pytorch <= (2, 10) and cudnn >= MIN_CUDNN_FOR_DIRECT_CONV3D
    return Rules(emulated, unfolds_half_conv3d=not is_direct, calls_cudnn_for_half_conv3d=is_direct)
