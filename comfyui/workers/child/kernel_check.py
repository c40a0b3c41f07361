# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The built-in check. It compares the layers of a tiny encoder, model and decoder on a GPU with float64 on the CPU.

docs/design/checks.md explains the limits. The layers call PyTorch's operators directly, because a pack may
have replaced a function such as torch.nn.functional.conv2d with another formula.
"""

from __future__ import annotations

import contextlib
import functools
import math
import queue
import sys
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import comfy.ldm.modules.attention
import comfy.model_management
import numpy
import torch

from ...comfy_internals.host import provenance
from ...node_outputs.outputs import torch_settings
from ...prompts import graph
from ..protocol import messages

IDLE_SECONDS = 1.0  # Without a job for so long, the queue has ended.
# These two are multiples of a type's machine epsilon. Rounding averages out in the scale, but truncation does not.
MAX_ERROR = 8
MAX_SCALE_ERROR = 2
QUANTISED_EPSILON = 2.0**-5  # The user may choose an attention kernel that computes with 8 bits.
FP8 = torch.float8_e4m3fn

aten = torch.ops.aten


class Layer(NamedTuple):
    name: str
    compute: Callable[..., torch.Tensor]
    shapes: tuple[tuple[int, ...], ...]  # Of its inputs.


class Sample(NamedTuple):
    """The inputs of a layer, which every checked type holds without rounding, and its result in float64."""

    inputs: list[torch.Tensor]
    expected: torch.Tensor


def _attend_with_comfyui(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor) -> torch.Tensor:
    is_reference = query.dtype == torch.float64
    comfyuis = functools.partial(comfy.ldm.modules.attention.optimized_attention, heads=1)
    result: torch.Tensor = (aten.scaled_dot_product_attention if is_reference else comfyuis)(query, key, value)
    return result


def _multiply_in_fp8(tokens: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
    if tokens.dtype == torch.float64:
        return tokens @ weight.T
    one = torch.ones((), dtype=torch.float32, device=tokens.device)
    return torch._scaled_mm(tokens, weight.T, one, one, out_dtype=torch.bfloat16)


def list_layers() -> list[Layer]:
    """Returns the layers that run in each compute type."""
    text = (1, 77, 256)
    features = (1, 32, 32, 32)
    return [
        Layer("the encoder's norm", lambda x, w, b: aten.layer_norm(x, [256], w, b), (text, (256,), (256,))),
        Layer("the encoder's matrix product", aten.linear, (text, (64, 256), (64,))),
        Layer(
            "the encoder's attention",
            functools.partial(aten.scaled_dot_product_attention, is_causal=True),
            ((1, 2, 77, 64),) * 3,
        ),
        Layer("the model's matrix product", aten.linear, ((2, 128, 256), (256, 256))),
        Layer("the model's activation", aten.gelu, ((1, 64, 256),)),
        Layer("the model's attention", aten.scaled_dot_product_attention, ((1, 1, 128, 128),) * 3),
        Layer("the decoder's norm", lambda x, w, b: aten.group_norm(x, 8, w, b), (features, (32,), (32,))),
        Layer("the decoder's activation", aten.silu, (features,)),
        Layer("the decoder's convolution", aten.conv2d, (features, (32, 32, 3, 3), (32,))),
        Layer("the decoder's 3D convolution", aten.conv3d, ((1, 16, 4, 12, 12), (16, 16, 3, 3, 3), (16,))),
        Layer("the decoder's last convolution", aten.conv2d, (features, (3, 32, 3, 3), (3,))),
    ]


def list_types(device: torch.device) -> list[torch.dtype]:
    """Returns the types in which ComfyUI computes on a device. It avoids float16 on GPUs where that is broken."""
    if device.type == "cpu":
        return [torch.float32]
    narrow = (torch.float16, torch.bfloat16)
    native = [dtype for dtype in narrow if comfy.model_management.unet_manual_cast(dtype, device) is None]
    return [torch.float32, *native, *([FP8] if comfy.model_management.supports_fp8_compute(device) else [])]


def find_epsilon(dtype: torch.dtype) -> float:
    """float32 counts as float16, because of TF32. A product of fp8 values has a result in bfloat16."""
    is_fine = dtype == torch.float32 or dtype == torch.float16 and not torch_settings.has_fp16_accumulation()
    return torch.finfo(torch.float16 if is_fine else torch.bfloat16).eps


def measure_errors(expected: torch.Tensor, found: torch.Tensor) -> tuple[float, float]:
    """Returns the relative L2 error, and the part of it that is a wrong scale: its projection on the reference."""
    difference = found.cpu().double() - expected
    norm = expected.norm()
    return float(difference.norm() / norm), abs(float((difference * expected).sum() / norm**2))


class Kernels:
    """Computes the references once, and keeps nothing on the GPU. It uses no global random generator."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._samples: dict[str, Sample] = {}  # By the names of the layers.

    def identify_code(self) -> str:
        """Returns a digest of all that chooses the kernels, apart from the GPU and its driver."""
        comfyui = getattr(sys.modules.get("comfyui_version"), "__version__", "")
        attention = getattr(comfy.ldm.modules.attention.optimized_attention, "__name__", "")
        return graph.digest(list(map(str, (torch.__version__, comfyui, attention, *list_types(self._device)))))

    def find_fault(self) -> messages.KernelFault | None:
        """Returns the first layer whose error rounding does not explain."""
        for layer, dtype, epsilon in self._list_trials():
            try:
                error, scale_error = self._measure(layer, dtype)
            except Exception:  # A missing kernel or a full GPU gives no wrong result. It fails the job that meets it.
                continue
            if not (error <= MAX_ERROR * epsilon and scale_error <= MAX_SCALE_ERROR * epsilon):
                name = f"{layer.name} in {str(dtype).removeprefix('torch.')}"
                return {"layer": name, "error": error if math.isfinite(error) else None}
        return None

    def _list_trials(self) -> Iterator[tuple[Layer, torch.dtype, float]]:
        """Yields each layer with a type, and the epsilon of its result."""
        types = list_types(self._device)
        plain_types = [dtype for dtype in types if dtype != FP8]
        for dtype in plain_types:
            yield from ((layer, dtype, find_epsilon(dtype)) for layer in list_layers())
        if FP8 in types:
            yield Layer("the model's quantised product", _multiply_in_fp8, ((128, 256),) * 2), FP8, find_epsilon(FP8)
        if not provenance.changes_formula(comfy.ldm.modules.attention.optimized_attention):
            # ComfyUI has other kernels for a smaller query. Most of its kernels take only 16 bits.
            shapes = ((1, 1024, 128), (1, 77, 128), (1, 77, 128))
            for dtype in plain_types[1:] or plain_types:
                yield Layer("ComfyUI's attention", _attend_with_comfyui, shapes), dtype, QUANTISED_EPSILON

    def _measure(self, layer: Layer, dtype: torch.dtype) -> tuple[float, float]:
        if layer.name not in self._samples:
            self._samples[layer.name] = _make_sample(layer, FP8 if dtype == FP8 else torch.bfloat16)
        inputs, expected = self._samples[layer.name]
        return measure_errors(expected, layer.compute(*(each.to(dtype).to(self._device) for each in inputs)))


def _make_sample(layer: Layer, narrowest: torch.dtype) -> Sample:
    generator = numpy.random.default_rng(0)
    drawn = (generator.standard_normal(shape, dtype=numpy.float32) for shape in layer.shapes)
    inputs = [torch.from_numpy(values).to(narrowest).float() for values in drawn]
    return Sample(inputs, layer.compute(*(each.double() for each in inputs)))


class KernelCheck:
    """Checks the GPU before its first job, and after each queue. ComfyUI decides what follows from a fault."""

    def __init__(self, report: Callable[[messages.KernelsChecked], None], has_own_gpu: bool) -> None:
        # ComfyUI-MultiGPU's nodes change ComfyUI's device later.
        self._kernels = Kernels(comfy.model_management.get_torch_device()) if has_own_gpu else None
        self._report = report
        self._job_id = 0  # It is 0 if no job has begun since the latest check.

    def begin_job(self, job_id: int, checked_code: str) -> None:
        """Call it on the thread that executes nodes. checked_code is that of the GPU's stored pass, or ""."""
        self._job_id = job_id
        if self._kernels is not None and checked_code != self._kernels.identify_code():
            self._check()

    def take_next(self, jobs: queue.SimpleQueue[Any], call: Callable[[Callable[[], None]], None]) -> Any:
        """Returns the entry that follows a job at once, or None. Checks the GPU first, unless that entry is a job.

        call runs a function on the thread that executes nodes.
        """
        entry = None
        if self._job_id:
            with contextlib.suppress(queue.Empty):
                entry = jobs.get(timeout=IDLE_SECONDS)
            if entry is None or entry[0]["type"] != "job":
                call(self._check)
                self._job_id = 0
        return entry

    def _check(self) -> None:
        if self._kernels is not None:
            fault = self._kernels.find_fault()
            self._report({"type": "checked", "id": self._job_id, "code": self._kernels.identify_code(), "fault": fault})
