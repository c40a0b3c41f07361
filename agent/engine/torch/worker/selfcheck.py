# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""The built-in check of a GPU. It compares a few layers with float64 on the CPU, whenever a session opens.

The limits are those of the node pack's children, which docs/design/checks.md explains.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor

# These two are multiples of a type's machine epsilon. Rounding averages out in the scale, but truncation does not.
MAX_ERROR = 8
MAX_SCALE_ERROR = 2


class WrongResultsError(Exception):
    """A GPU's error is more than rounding explains. The message names the layer and the fix."""


class Layer(NamedTuple):
    name: str
    compute: Callable[..., Tensor]
    shapes: tuple[tuple[int, ...], ...]  # of its inputs


def convolve(x: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
    """Avoids MIOpen, which can search for minutes at a new size."""
    geometry = ([1, 1], [0, 0], [1, 1], False, [0, 0], 1)
    options = {"benchmark": False, "deterministic": True, "cudnn_enabled": not torch.version.hip, "allow_tf32": False}
    result: Tensor = torch.ops.aten._convolution.default(x, weight, bias, *geometry, **options)
    return result


def attend(query: Tensor, key: Tensor, value: Tensor) -> Tensor:
    if query.dtype == torch.float64:  # The pinned back end may not exist on the CPU.
        return (query @ key.mT / math.sqrt(query.shape[-1])).softmax(-1) @ value
    return torch.nn.functional.scaled_dot_product_attention(query, key, value)


LAYERS = (
    Layer("a matrix product", lambda bias, x, weight: torch.addmm(bias, x, weight.T), ((64,), (77, 128), (64, 128))),
    Layer("an attention", attend, ((1, 1, 32, 128),) * 3),
    Layer("a norm", lambda x, w, b: torch.nn.functional.layer_norm(x, [128], w, b), ((77, 128), (128,), (128,))),
    Layer("an activation", torch.nn.functional.gelu, ((77, 128),)),
    Layer("a convolution", convolve, ((1, 16, 16, 16), (16, 16, 3, 3), (16,))),
    Layer("a decoder's last convolution", convolve, ((1, 16, 16, 16), (3, 16, 3, 3), (3,))),
)


@functools.cache
def make_sample(layer: Layer) -> tuple[list[Tensor], Tensor]:
    """Returns a layer's inputs, which every checked type holds without rounding, and its result in float64."""
    generator = torch.Generator().manual_seed(0)
    inputs = [torch.randn(shape, generator=generator).bfloat16().float() for shape in layer.shapes]
    return inputs, layer.compute(*(each.double() for each in inputs))


def verify(device: Any) -> None:
    """Raises WrongResultsError. device is a worker.Device, whose emulated types have no kernels in use."""
    for dtype in (torch.float32, torch.float16, torch.bfloat16):
        for layer in () if dtype in device.rules.emulated else LAYERS:
            verify_layer(layer, dtype, device.torch)


def verify_layer(layer: Layer, dtype: torch.dtype, device: torch.device) -> None:
    """The error of the scale is the part of the relative L2 error that is parallel to the reference."""
    inputs, expected = make_sample(layer)
    try:
        found = layer.compute(*(each.to(dtype).to(device) for each in inputs)).cpu()
    except (RuntimeError, TypeError):  # A missing kernel or a full GPU gives no wrong result.
        return
    difference, norm = found.double() - expected, expected.norm()
    error, scale_error = float(difference.norm() / norm), abs(float((difference * expected).sum() / norm**2))
    epsilon = max(torch.finfo(dtype).eps, torch.finfo(torch.float16).eps)
    if not (error <= MAX_ERROR * epsilon and scale_error <= MAX_SCALE_ERROR * epsilon):
        how = f"differs from the exact result by {100 * error:.1f} %" if math.isfinite(error) else "is not finite"
        raise WrongResultsError(
            f"{layer.name} in {str(dtype).removeprefix('torch.')} {how}; "
            "update the GPU driver and PyTorch, and undo any overclocking or undervolting"
        )
