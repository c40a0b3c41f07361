# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""The operations conv3x3 and pack_rgb of hand-written graphs. model/graph/op.go defines them.

Both work on one frame at a time, so a frame's result does not depend on the number of frames. A convolution also
divides the frame into strips of rows, which bounds its temporaries. Their height depends only on the shapes and the
device.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import emulation
import torch
from gpu_rules import Rules
from torch import Tensor

CPU_STRIP_ELEMENTS, GPU_STRIP_ELEMENTS = 2 << 20, 32 << 20  # of a strip's input and output together


class Strips(NamedTuple):
    """How a convolution is divided."""

    rows: int  # of the input, before upsampling
    via: torch.dtype  # of the products
    temporary_bytes: int


def plan_strips(x: Sequence[int], out: Sequence[int], dtype: torch.dtype, device: torch.device, rules: Rules) -> Strips:
    """Returns the strips for the given shapes. CPUs multiply in float32, because most have no 16-bit convolution."""
    is_cpu = device.type == "cpu"
    via = torch.float32 if is_cpu or dtype in rules.emulated else dtype
    unfolds = not torch.backends.mkldnn.is_available() if is_cpu else rules.unfolds
    row = out[1] // x[1] * out[2] * (x[3] * (10 if unfolds else 1) + out[3])
    rows = emulation.part_size(x[1], (CPU_STRIP_ELEMENTS if is_cpu else GPU_STRIP_ELEMENTS) // row, 1)
    operands = (rows + 2) * row + (9 * x[3] + 1) * out[3]
    return Strips(rows, via, 2 * operands * via.itemsize + 4096)  # The library may copy each operand to another layout.


def conv3x3(
    x: Tensor, weight: Tensor, bias: Tensor | None, out: Tensor, rows: int, via: torch.dtype, uses_library: bool
) -> None:
    """Writes the convolution of x [F,h,w,C] into out [F,H,W,N]."""
    _, height, width, channels = x.shape
    scale = out.shape[1] // height
    weight, bias = weight.to(via, memory_format=torch.channels_last), None if bias is None else bias.to(via)
    window = x.new_empty((rows + 2, scale, width, scale, channels), dtype=via)
    upsampled = window.view(1, -1, width * scale, channels).permute(0, 3, 1, 2)
    for frame, result in zip(x[:, :, None, :, None], out.permute(0, 3, 1, 2)):
        window[0].zero_()
        for first in range(0, height, rows):
            count = min(rows, height - first)
            source = frame[max(first - 1, 0) : first + count + 1]
            window.narrow(0, 0 if first else 1, len(source)).copy_(source)
            if first + count == height:
                window[count + 1].zero_()
            strip = upsampled.narrow(2, scale - 1, count * scale + 2)
            result.narrow(1, first * scale, count * scale).copy_(convolve(strip, weight, bias, uses_library)[0])


def convolve(x: Tensor, weight: Tensor, bias: Tensor | None, uses_library: bool) -> Tensor:
    """Pads only the columns. For small inputs PyTorch would choose a CPU kernel whose result depends on the threads."""
    if x.is_cpu and torch.backends.mkldnn.is_available():
        return torch.mkldnn_convolution(x, weight, bias, (0, 1), (1, 1), (1, 1), 1)
    options = {"benchmark": False, "deterministic": True, "cudnn_enabled": uses_library, "allow_tf32": False}
    return torch.ops.aten._convolution.default(x, weight, bias, (1, 1), (0, 1), (1, 1), False, (0, 0), 1, **options)


def pack_rgb(x: Tensor, out: Tensor) -> None:
    """Writes the pixels of x [F,h,w,3·p·p] into out [F,p·h,p·w]. It allocates one frame of x in float32."""
    _, height, width, _ = x.shape
    patch = out.shape[1] // height
    levels = x.new_empty(x.shape[1:], dtype=torch.float32)
    red, green, blue = levels.view(height, width, 3, patch, patch).permute(2, 0, 3, 1, 4)
    for frame, result in zip(x, out.view(-1, height, patch, width, patch)):
        levels.copy_(frame).nan_to_num_(0.0).clamp_(0, 1).mul_(255).round_()
        torch.add(blue, green, alpha=256, out=result).add_(red, alpha=65536)
