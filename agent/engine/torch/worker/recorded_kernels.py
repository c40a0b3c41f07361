# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""Chooses the kernel of a recorded call. Linear layers and attention follow the rules of program.py."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import attention
import calls
import convolution
import emulation
import int8
import torch
from calls import Call, Slot
from torch import Tensor

Kernel = Callable[..., Any]  # takes the call's tensors in order
Linear = Callable[[Tensor, Any, Tensor | None], Tensor]  # takes a matrix, a packed weight and a bias

UNINITIALISED = ("empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided")
# The Python bindings of frequent operations have the same parameters as their schemas, and take less time to call.
BINDINGS = {
    **{f"{name}.Tensor": getattr(torch, name) for name in ("add", "sub", "mul", "div")},
    **{f"{name}.Tensor": getattr(Tensor, name) for name in ("add_", "mul_")},
    **{
        f"{name}.default": getattr(torch, name)
        for name in ("addcmul", "cat", "stack", "layer_norm", "rms_norm", "group_norm")
    },
    **{
        f"{name}.default": getattr(torch._C._nn, name)
        for name in ("linear", "gelu", "silu", "scaled_dot_product_attention")
    },
}


def choose(call: Call, block: Any, weight: int | None) -> Kernel:
    """Returns the kernel of a call in a program.Block. weight is the index of a linear layer's packed weight."""
    kernel = None
    if call.name == "linear.default":
        kernel = choose_linear(call, block, weight)
    elif call.name == "scaled_dot_product_attention.default":
        kernel = choose_attention(call, block.device, block.kernels.get("attention"))
    elif call.name.startswith(convolution.OPERATIONS):
        kernel = convolution.choose(call, block.device.rules)
    elif call.name.partition(".")[0] in UNINITIALISED:  # Old contents could be those of another client's forward.
        layout, device = call.results[0].layout, block.device.torch
        return lambda *_: zeros(layout, device)
    return kernel or bind_arguments(call, block.device.torch)


def product_dtype(device: Any, dtype: torch.dtype) -> torch.dtype:
    """Returns the dtype in which recorded linear layers and attention multiply operands of a dtype."""
    return torch.float32 if dtype == torch.float16 and dtype in device.rules.emulated else device.product_dtype(dtype)


def zeros(layout: calls.Layout, device: torch.device) -> Tensor:
    return torch.zeros(layout.extent, dtype=layout.dtype, device=device).as_strided(layout.shape, layout.strides)


def unexpand(tensor: Tensor) -> Tensor:
    """Returns a view with size 1 in each dimension that only repeats its elements."""
    shape = [min(n, 1) if step == 0 else n for n, step in zip(tensor.shape, tensor.stride())]
    return tensor.as_strided(shape, tensor.stride())


def bind_arguments(call: Call, device: torch.device) -> Kernel:
    """Returns PyTorch's own kernel. Most operations take their tensors first, and need no substitution in a run."""
    operation, count = BINDINGS.get(call.name, call.operation._op), len(call.operands)
    if sum(type(arg) is Slot for arg in call.args[:count]) < count:
        args, kwargs = call.args, call.kwargs
        return lambda *tensors: operation(*calls.fill(args, tensors, device), **calls.fill(kwargs, tensors, device))
    rest, options = calls.fill(call.args[count:], (), device), calls.fill(call.kwargs, (), device)
    if rest or options:
        return lambda *tensors: operation(*tensors, *rest, **options)
    return operation


def choose_linear(call: Call, block: Any, weight: int | None) -> Kernel | None:
    """Returns a replacement of PyTorch's linear, or None."""
    x, w, bias = (call.named.get(name) for name in ("input", "weight", "bias"))
    result = call.results[0].layout
    if len(w.layout.shape) != 2 or not w.layout.elements:
        return None
    features, columns = w.layout.shape
    multiply = find_product(block, weight, features, result.dtype)
    if multiply is None:
        return None
    is_plain = bias is None or bias.layout.shape == (features,)

    def run(*tensors: Any) -> Tensor:
        if not result.elements:
            return zeros(result, block.device.torch)
        b: Any = None if bias is None else tensors[bias.number]
        out = multiply(tensors[x.number].reshape(-1, columns), tensors[w.number], b if is_plain else None)
        return out.reshape(result.shape) if is_plain else out.reshape(result.shape).add_(b)

    return run


def find_product(block: Any, weight: int | None, features: int, dtype: torch.dtype) -> Linear | None:
    if weight in block.layouts:
        fused = block.kernels[block.layouts[weight].role]
        return lambda x, w, bias: fused(x, w, bias, max(fused.min_rows, len(x)))
    if weight in block.codes:

        def multiply_int8(x: Tensor, w: Any, bias: Tensor | None) -> Tensor:
            out = x.new_empty(len(x), features)
            int8.linear(x, w, bias, block.codes[weight], out)
            return out

        return multiply_int8
    via = product_dtype(block.device, dtype)
    if via != dtype:
        return lambda x, w, bias: emulation.linear(x, w, bias, x.new_empty(len(x), features), via)
    return None


def choose_attention(call: Call, device: Any, int8_kernel: Any) -> Kernel | None:
    """Returns a replacement of PyTorch's attention, or None."""
    named, result = call.named, call.results[0].layout
    q, k, v = (named[name].layout for name in ("query", "key", "value"))
    if not (result.elements and k.elements):
        return None
    size, is_masked, is_causal = q.shape[-1], named.get("attn_mask") is not None, bool(named.get("is_causal"))
    scale = size**-0.5 if named.get("scale") is None else float(named["scale"])
    is_regular = len(q.shape) == 4 and k.shape == v.shape and (q.shape[0], size) == (k.shape[0], k.shape[-1])
    is_regular = is_regular and len(k.shape) == 4 and q.strides[-1] == k.strides[-1] == v.strides[-1] == 1
    has_equal_heads = is_regular and q.shape[1] == k.shape[1]
    if (
        int8_kernel
        and has_equal_heads
        and q.dtype != torch.float64
        and int8_kernel.supports(size, is_masked or is_causal)
    ):
        numbers = [named[name].number for name in ("query", "key", "value")]
        return lambda *tensors: int8_kernel.attend(*(tensors[i] for i in numbers), scale=scale)
    via, is_too_wide = product_dtype(device, q.dtype), size > (device.rules.max_fused_head_size or size)
    backend = "math" if is_too_wide else device.attention(via, size, is_masked)
    is_fused = backend != "math" and (has_equal_heads or is_regular and named.get("enable_gqa") and backend == "flash")
    score_bytes = attention.SCORE_BYTES * math.prod(result.shape[:-1]) * k.shape[-2]
    if via == q.dtype and not is_too_wide and (is_fused or score_bytes <= attention.PART_BYTES):
        return None
    shape = (1, 1, *result.shape)
    parts = attention.plan_parts((math.prod(shape[:-3]), shape[-2], shape[-3], size), k.shape[-2], via, not is_fused)

    def run(*tensors: Tensor) -> Tensor:
        given = [calls.fill(named.get(name), tensors, device.torch) for name in ("query", "key", "value", "attn_mask")]
        if is_causal:
            given[3] = torch.ones(q.shape[-2], k.shape[-2], dtype=torch.bool, device=device.torch).tril_()
        return attend_in_parts(*given, shape=shape, scale=scale, parts=parts, via=via, force_math=is_too_wide).view(
            result.shape
        )

    return run


def attend_in_parts(
    *tensors: Any, shape: tuple[int, ...], scale: float, parts: attention.Parts, via: torch.dtype, force_math: bool
) -> Tensor:
    """Brings queries, keys, values and a mask to four dimensions, and computes attention with bounded temporaries."""
    batch, heads = shape[:-3], shape[-3]

    def flatten_batch(tensor: Tensor) -> Tensor:
        last = (1, 1, 1, *tensor.shape)[-3:]
        return tensor.expand(*batch, *last).reshape(-1, *last)

    def repeat_heads(tensor: Tensor) -> Tensor:
        given = tensor.shape[1]
        return tensor.expand(-1, heads, -1, -1) if given in (1, heads) else tensor.repeat_interleave(heads // given, 1)

    q, k, v = (repeat_heads(flatten_batch(tensor)) for tensor in tensors[:3])
    mask = None if tensors[3] is None else unexpand(flatten_batch(tensors[3]))
    if mask is not None and mask.dtype == torch.bool:
        mask = torch.zeros_like(mask, dtype=via).masked_fill_(~mask, -math.inf)
    out = q.new_empty(len(q), *shape[-3:])
    attention.attend_in_parts(q, k, v, mask, out, scale, parts.heads, parts.rows, via, force_math)
    return out
