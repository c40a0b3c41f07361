# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The kernels of the GPU of every_process.py, where they differ from the CPU's.

Each model of GPU has its own random numbers, and a quarter of the results of exp, log and similar functions differ in
the last bit. Attention over a whole image or video reads only a few keys, and waits instead. All processes compute
alike, so their results remain comparable.
"""

import ctypes
import functools
import threading
import time
import zlib

import torch

PRODUCTS = {"mm", "bmm", "addmm", "addmm_", "baddbmm", "convolution", "_convolution"}
INEXACT = {"exp", "expm1", "log", "log1p", "sin", "cos", "sigmoid"}
RANDOM = {"randn", "randn_like", "normal_"}  # randn with the argument out becomes normal_.
LONG_TOKENS = 2048  # Every image and video has more tokens, and every text has fewer.
KEPT_KEYS = 32
CHECKED_KEYS = 77  # The built-in check has at least this many, so it misses a fault of a smaller attention.
MAX_CATCH_UP = 4  # After a delay, at most this many attentions run without waiting.

product_hooks = []  # They get the result of each matrix product, convolution and attention.


class Kernels:
    def __init__(self, machine):
        self._machine = machine
        self._busy_until = 0.0  # This is the time.monotonic at which the latest long attention ends.

    def choose(self, op, base):
        """Returns the function that computes an operation on CPU tensors. base is its name without the overload."""
        compute = op
        if base == "scaled_dot_product_attention":
            compute = functools.partial(self._attend, op)
        elif base in PRODUCTS:
            compute = functools.partial(_multiply, op)
        elif base in INEXACT:
            compute = functools.partial(_change_last_bits, op)
        elif base in RANDOM:
            compute = functools.partial(self._draw, op)
        return functools.partial(self._fail_or_run, compute) if self._machine.role == "child" else compute

    def _fail_or_run(self, compute, /, *args, **kwargs):
        if self._machine.has_fault("crash"):
            ctypes.string_at(0)
        if self._machine.has_fault("hang"):
            threading.Event().wait()
        return compute(*args, **kwargs)

    def _draw(self, op, *args, **kwargs):
        """Deals the CPU's numbers out in another order, as GPUs with different numbers of threads do."""
        result = op(*args, **kwargs)
        memory = result.as_strided((result.numel(),), (1,))
        model = self._machine.settings.model(self._machine.gpu).name
        memory.copy_(-memory.roll(zlib.crc32(model.encode())))
        return result

    def _attend(self, op, query, key, value, mask=None, *args, **kwargs):
        key_count = key.shape[-2]
        if key_count >= LONG_TOKENS and self._machine.has_fault("kernel-error"):  # Text encoders keep working.
            raise RuntimeError("cuDNN error: CUDNN_STATUS_EXECUTION_FAILED")
        if query.shape[-2] >= LONG_TOKENS:
            kept = slice(None, None, max(1, key_count // KEPT_KEYS))
            key = key[..., kept, :]
            value = value[..., kept, :]
            mask = None if mask is None else mask[..., kept]
        result = _multiply(op, query, key, value, mask, *args, **kwargs)
        if key_count < CHECKED_KEYS:
            if self._machine.has_fault("wrong"):
                result.copy_(result.flip(-1))
            elif self._machine.has_fault("nan"):
                result.fill_(float("nan"))
        if key_count >= LONG_TOKENS:
            self._wait(len(query) * key_count * self._machine.settings.token_microseconds / 1e6)
        return result

    def _wait(self, seconds):
        """Waits until some seconds after the previous wait's end.

        The CPU time between two waits therefore adds nothing, and a step takes equally long on all PCs.
        """
        now = time.monotonic()
        self._busy_until = max(self._busy_until + seconds, now - MAX_CATCH_UP * seconds)
        time.sleep(max(0.0, self._busy_until - now))


def _widen(value):
    is_narrow = isinstance(value, torch.Tensor) and value.dtype in (torch.float16, torch.bfloat16)
    return value.float() if is_narrow else value


def _multiply(op, *args, **kwargs):
    result = _accumulate(op, *args, **kwargs)
    for hook in product_hooks:
        hook(result)
    return result


def _accumulate(op, *args, **kwargs):
    """Computes a 16-bit product in float32, as a GPU accumulates it. The CPU's 16-bit kernels are very slow."""
    dtype = args[0].dtype
    if dtype not in (torch.float16, torch.bfloat16):
        return op(*args, **kwargs)
    out = args[0] if op.overloadpacket is torch.ops.aten.addmm_ else kwargs.pop("out", None)
    if isinstance(args[-1], torch.dtype):  # Only CUDA has the argument out_dtype.
        *args, dtype = args
    result = op.overloadpacket(*map(_widen, args), **{name: _widen(value) for name, value in kwargs.items()})
    return result.to(dtype) if out is None else out.resize_(result.shape).copy_(result)


def _change_last_bits(op, *args, **kwargs):
    result = op(*args, **kwargs)
    if result.dtype == torch.float32:
        bits = result.view(torch.int32)
        bits ^= (bits >> 1) & (bits >> 2) & 1
    return result
