# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""Convolutions of recorded graphs on the GPUs that gpu_rules.py lists.

Without cuDNN, PyTorch unfolds the input, which takes 9 times its size for a 3x3 kernel and 27 times for 3x3x3. A plan
reserves the size of the input, the weight and the result (allowance in model/recording/piece.go). Such a
convolution is therefore computed in strips. Their size depends only on the shapes, so the output is reproducible.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import emulation
import torch
from calls import Call
from gpu_rules import Rules
from torch import Tensor

OPERATIONS = ("conv1d.", "conv2d.", "conv3d.", "conv_transpose", "convolution.")  # prefixes of names


@dataclass(frozen=True)
class Convolution:
    """The parameters of a call. Each sequence has one entry for each spatial dimension, and tensors have a batch."""

    stride: Sequence[int]
    dilation: Sequence[int]
    padding: Sequence[int]  # before the input; the padding "same" may have one more element after it
    output_padding: Sequence[int]
    groups: int
    is_transposed: bool
    is_symmetric: bool  # the padding is equal on both sides
    via: torch.dtype  # of the products
    uses_library: bool

    def convolve(self, x: Tensor, weight: Tensor, bias: Tensor | None, padding: Sequence[int]) -> Tensor:
        """Calls PyTorch's kernel. The public switch for cuDNN and MIOpen would apply to all GPUs of the process."""
        geometry = (self.stride, padding, self.dilation, self.is_transposed, self.output_padding, self.groups)
        options = {"benchmark": False, "deterministic": True, "cudnn_enabled": self.uses_library, "allow_tf32": False}
        return torch.ops.aten._convolution.default(x, weight, bias, *geometry, **options)

    def call_cudnn(self, x: Tensor, weight: Tensor, bias: Tensor | None, shape: Sequence[int]) -> Tensor:
        geometry = (self.padding, self.stride, self.dilation, self.groups)
        out = torch.cudnn_convolution(x, weight, *geometry, benchmark=False, deterministic=True, allow_tf32=False)
        return out if bias is None else out.add_(bias.view(-1, 1, 1, 1))

    def compute_in_parts(self, x: Tensor, weight: Tensor, bias: Tensor | None, shape: Sequence[int]) -> Tensor:
        """Returns the result of the given shape. Temporaries exceed the plan's only if the smallest part does."""
        activations = x.numel() + math.prod(shape)
        positions = math.prod((x.shape if self.is_transposed else shape)[2:])
        unfolded = weight[0].numel() * positions  # PyTorch unfolds one sample and one group at a time
        if self.via == x.dtype and self.is_symmetric and unfolded <= activations + weight.numel():
            return self.convolve(x, weight, bias, self.padding)
        out, max_elements = x.new_empty(shape), activations * x.itemsize // self.via.itemsize
        weight, bias = weight.to(self.via), None if bias is None else bias.to(self.via)
        fill = self._fill_by_channels if self.is_transposed else self._fill_by_strips
        for sample, result in zip(x.split(1), out.split(1)):
            fill(result, sample, weight, bias, max_elements)
        return out

    def _fill_by_strips(self, out: Tensor, x: Tensor, weight: Tensor, bias: Tensor | None, max_elements: int) -> None:
        """Divides the result's longest spatial dimension."""
        sizes = list(out.shape[2:])
        rows = max(sizes)
        axis = sizes.index(rows)
        reach = [d * (k - 1) + 1 for d, k in zip(self.dilation, weight.shape[2:])]
        window = [(n - 1) * s + r for n, s, r in zip(sizes, self.stride, reach)]
        input_row = x.shape[1] * math.prod(window) // window[axis]
        row_elements = input_row * self.stride[axis] + (weight[0].numel() + out.shape[1]) * math.prod(sizes) // rows
        step = emulation.part_size(rows, (max_elements - input_row * reach[axis]) // row_elements, 1)
        starts = [-p for p in self.padding]
        for strip in out.split(step, 2 + axis):
            window[axis] = (strip.shape[2 + axis] - 1) * self.stride[axis] + reach[axis]
            strip.copy_(self.convolve(read_window(x, starts, window, self.via), weight, bias, [0] * len(sizes)))
            starts[axis] += step * self.stride[axis]

    def _fill_by_channels(self, out: Tensor, x: Tensor, weight: Tensor, bias: Tensor | None, max_elements: int) -> None:
        """Divides the channels of each group. The strips of a transposed convolution would overlap in its result."""
        channels, grouped = weight.shape[1], out.unflatten(1, (self.groups, -1))
        channel_elements = weight[0, 0].numel() * x[0, 0].numel() + grouped[0, :, 0].numel()
        step = emulation.part_size(channels, (max_elements - x.numel()) // channel_elements, 1)
        x = x.to(self.via)
        for first in range(0, channels, step):
            span = slice(first, first + step)
            part_bias = None if bias is None else bias.view(self.groups, -1)[:, span].flatten()
            part = self.convolve(x, weight[:, span], part_bias, self.padding)
            grouped[:, :, span].copy_(part.unflatten(1, (self.groups, -1)))
            del part


def read_window(x: Tensor, starts: Sequence[int], sizes: Sequence[int], dtype: torch.dtype) -> Tensor:
    """Returns a copy of a spatial window of x. Positions outside x are zero."""
    window = inside = x.new_zeros((*x.shape[:2], *sizes), dtype=dtype)
    for dim, (start, size) in enumerate(zip(starts, sizes), 2):
        first, end = max(start, 0), min(start + size, x.shape[dim])
        if first >= end:
            return window
        x, inside = x.narrow(dim, first, end - first), inside.narrow(dim, first - start, end - first)
    inside.copy_(x)
    return window


def parse(call: Call, rules: Rules) -> Convolution:
    """Returns the parameters of any of PyTorch's spellings of a convolution."""
    named, weight = call.named, call.named["weight"].layout
    kernel = weight.shape[2:]

    def expand(name: str, default: int) -> list[int]:
        value = named.get(name) or default
        values = [value] if isinstance(value, int) else list(value)
        return values * len(kernel) if len(values) == 1 else values

    dilation = expand("dilation", 1)
    if isinstance(named.get("padding"), str):
        both_sides = [d * (k - 1) if named["padding"] == "same" else 0 for d, k in zip(dilation, kernel)]
    else:
        both_sides = [2 * p for p in expand("padding", 0)]
    return Convolution(
        stride=expand("stride", 1),
        dilation=dilation,
        padding=[p // 2 for p in both_sides],
        output_padding=expand("output_padding", 0),
        groups=named.get("groups", 1),
        is_transposed=call.name.startswith("conv_transpose") or bool(named.get("transposed")),
        is_symmetric=not any(p % 2 for p in both_sides),
        via=torch.float32 if weight.dtype in rules.emulated else weight.dtype,
        uses_library=rules.uses_library,
    )


def choose(call: Call, rules: Rules) -> Callable[..., Tensor] | None:
    """Returns a replacement of PyTorch's convolution, or None. It takes the call's tensors in order."""
    result = call.results[0].layout
    is_regular = all(t.elements and t.dtype == result.dtype for t in (result, *call.operands))
    if rules == Rules() or not is_regular or not result.dtype.is_floating_point:
        return None
    c = parse(call, rules)
    rank = 2 + len(c.stride)
    lacks_cudnn = rank == 5 and c.via.itemsize == 2 and (rules.unfolds_half_conv3d or rules.calls_cudnn_for_half_conv3d)
    if not (lacks_cudnn or rules.unfolds or c.via != result.dtype):
        return None
    is_direct = lacks_cudnn and rules.calls_cudnn_for_half_conv3d and c.is_symmetric and not c.is_transposed
    compute, shape = c.call_cudnn if is_direct else c.compute_in_parts, (1, *result.shape)[-rank:]
    x, weight, bias = call.named["input"], call.named["weight"], call.named.get("bias")

    def run(*tensors: Tensor) -> Tensor:
        batch = tensors[x.number] if len(result.shape) == rank else tensors[x.number].unsqueeze(0)
        out = compute(batch, tensors[weight.number], None if bias is None else tensors[bias.number], shape)
        return out if len(result.shape) == rank else out.squeeze(0)

    return run
