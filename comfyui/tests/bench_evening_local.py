# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A custom node file of `bench evening`: ComfyUI's own models take the time of the agents' GPU stand-in.

ComfyUI's loaders run on the files' headers, and the weights have no memory. A trace of the model's code gives the work
of a call and the shapes of its results. Each call then sleeps, and returns values that depend only on its inputs.
Models of the cluster, and a child that sends its forwards there, are left unchanged.

local-gpu.json in the base directory names the simulated PC (pc.py), ComfyUI's GPU in it, and the folder of traces.
Its ram_bytes, unless that is 0, is the RAM that ComfyUI's process sees. With disk_rate (bytes per second) and
lora_seconds, loading takes time, in ComfyUI and in each child. With splits_guidance, ComfyUI's node MultiGPU CFG Split
also finds the PC's next GPU. With file_cache, the sizes of VRAM and RAM limit the weights (bench_evening_memory.py).
kernel_speedup multiplies the FLOP/s of diffusion models.
A forward that is divided by tokens runs the model's code each time (bench_evening_divided.py).
A guest child on another PC gets that PC in the variable EVENING_GUEST_PC.
local-gpu.txt gets a line for each read, load, fetch, trace, call, forward, divided forward and out-of-memory error,
except from a child, which cannot write it.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import json
import math
import os
import struct
import sys
import threading
import time
import zlib
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import comfy.clip_vision
import comfy.model_management
import comfy.model_patcher
import comfy.sd
import comfy.utils
import nodes
import numpy
import psutil
import torch
from torch.utils._pytree import tree_leaves, tree_map_only

TESTS = str(Path(__file__).resolve().parent)  # ComfyUI imports this file through a link.
sys.path.append(TESTS)
import bench_evening_trace as tracing  # noqa: E402
from bench_evening_gpu import GPU, IS_CHILD, SELECTED_UUID, Weights, log  # noqa: E402

sys.path.remove(TESTS)

NODE_CLASS_MAPPINGS: dict[str, Any] = {}

LOADERS = (
    "CheckpointLoaderSimple", "UNETLoader", "CLIPLoader", "DualCLIPLoader", "VAELoader",
    "LTXAVTextEncoderLoader", "LTXVAudioVAELoader", "LatentUpscaleModelLoader", "CLIPVisionLoader",
)  # fmt: skip
QUANTISATION_SUFFIXES = ("scaled_fp8", ".scale_weight", ".weight_scale", ".weight_scale_2", ".input_scale")
DIFFUSION_PREFIX = "model.diffusion_model."  # in a checkpoint
MAX_KEPT_ELEMENTS = 1 << 10  # nodes use small buffers, such as a VAE's means, outside of any call
# A result is constant except for this many values. An agent's result is constant too.
VARYING_VALUES = 256


class ModelFile(NamedTuple):
    name: str
    size: int  # in bytes
    diffusion_size: int  # of the diffusion model in a checkpoint, or 0 for another file


class Loading(threading.local):
    is_in_loader = False
    files: tuple[ModelFile, ...] = ()  # of this PC, which the loader has read

    @property
    def is_local(self) -> bool:
        return bool(self.files)


loading = Loading()


class Issued(NamedTuple):
    """A call whose work the GPU has received."""

    result: Any  # Its tensors have only shapes and dtypes.
    begin: float
    seconds: float  # from begin until the work ends
    busy_seconds: float  # in which the GPU computes


@dataclasses.dataclass
class TimedCall:
    """Replaces one method of a model."""

    gpu: GPU
    original: Callable[..., Any]
    name: str  # identifies the model's architecture and the method
    weights: Weights
    is_diffusion: bool

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        begin, buffer = time.perf_counter(), kwargs.pop("output_buffer", None)
        inputs = tree_leaves((args, {name: value for name, value in kwargs.items() if name != "transformer_options"}))
        if self.is_diffusion and self.gpu.divider.is_active():
            issued = self._issue_divided(args, kwargs)
        else:
            issued = self._issue_whole(begin, inputs, lambda: self.original(*args, **kwargs))
        generator = numpy.random.default_rng(compute_checksum(inputs))
        result = tree_map_only(torch.Tensor, lambda t: draw_values(t, generator, buffer), issued.result)
        self.gpu.occupy(issued.begin, issued.seconds)
        log("call", f"{issued.busy_seconds:.4f}")
        if self.name.endswith(" forward"):
            log("forward", "")
        return result

    def _issue_whole(self, begin: float, inputs: list[Any], call: Callable[[], Any]) -> Issued:
        key = repr([self.name, [getattr(value, "shape", None) for value in inputs]])
        trace = self.gpu.traces.find(key)
        if trace is None:
            trace = tracing.trace_call(call)
            self.gpu.traces.add(key, trace)
            log("trace", f"{time.perf_counter() - begin:.4f}")
        self.gpu.check_memory(trace)
        settings = self.gpu.diffusion_settings if self.is_diffusion else self.gpu.settings
        seconds = trace.compute_seconds(settings, self.gpu.index)
        if self.gpu.file_cache is None:
            return Issued(trace.result, begin, seconds, seconds)
        # LTX-2 preprocesses its text with a small part of the diffusion model's weights.
        transfer_seconds = 0.0 if self.name.endswith("_text_embeds") else self.gpu.fetch_weights(self.weights)
        return Issued(trace.result, time.perf_counter(), max(seconds, transfer_seconds), seconds)

    def _issue_divided(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Issued:
        transfer_seconds = self.gpu.fetch_weights(self.weights)
        begin, cpu_seconds = time.perf_counter(), time.thread_time()
        forward = self.gpu.divider.run_forward(self.original, args, kwargs, transfer_seconds)
        log("divided", f"{time.thread_time() - cpu_seconds:.4f}")
        return Issued(forward.result, begin, forward.end - begin, forward.busy_seconds)


def compute_checksum(values: list[Any]) -> int:
    checksum = zlib.crc32(repr([value for value in values if isinstance(value, (int, float, str))]).encode())
    for t in tracing.list_tensors(values):
        checksum = zlib.crc32(t.float().contiguous().numpy().data, checksum)
    return checksum


def draw_values(traced: torch.Tensor, generator: numpy.random.Generator, buffer: Any) -> torch.Tensor:
    """Uses NumPy, because a child would take a draw from a PyTorch generator for a sampler's noise.

    A VAE that gets a buffer writes directly into it.
    """
    if not traced.is_floating_point():
        return torch.ones(traced.shape, dtype=traced.dtype)  # an attention mask
    result = torch.zeros(traced.shape, dtype=traced.dtype) if buffer is None else buffer.zero_()
    varying = result.view(-1)[:VARYING_VALUES]
    varying.copy_(torch.from_numpy(generator.uniform(-1, 1, len(varying))))
    return result


def read_header(path: str) -> tuple[dict[str, torch.Tensor], dict[str, str], ModelFile]:
    """Returns a file's tensors as unquantised zeros without memory, its metadata and its sizes.

    Only a tokeniser has its content.
    """
    tensors = {}
    with open(path, "rb") as file:
        (length,) = struct.unpack("<Q", file.read(8))
        header = json.loads(file.read(length))
        metadata = header.pop("__metadata__")
        metadata.pop("_quantization_metadata", None)
        for name, entry in header.items():
            if name == "spiece_model":
                file.seek(8 + length + entry["data_offsets"][0])
                tensors[name] = torch.frombuffer(bytearray(file.read(entry["shape"][0])), dtype=torch.uint8)
            elif not name.endswith(QUANTISATION_SUFFIXES):
                tensors[name] = torch.zeros(()).expand(entry["shape"])
    ranges = [entry["data_offsets"] for name, entry in header.items() if name.startswith(DIFFUSION_PREFIX)]
    diffusion_size = sum(end - start for start, end in ranges)
    return tensors, metadata, ModelFile(os.path.basename(path), os.path.getsize(path), diffusion_size)


def replace_methods(gpu: GPU, module: Any, names: tuple[str, ...], weights: Weights, is_diffusion: bool) -> None:
    """Takes the memory from a module's weights, and times its methods."""
    for part in module.modules():
        for name, t in part._parameters.items():
            if t is not None:
                part._parameters[name] = torch.nn.Parameter(torch.empty_like(t, device="meta"), requires_grad=False)
        for name, t in part._buffers.items():
            if t is not None and t.is_floating_point():
                part._buffers[name] = torch.ones_like(t, device="meta" if t.numel() > MAX_KEPT_ELEMENTS else None)
    architecture = tracing.describe_model(module)
    for name in names:
        if hasattr(module, name):
            call = TimedCall(gpu, getattr(module, name), f"{architecture} {name}", weights, is_diffusion)
            setattr(module, name, call)


def adopt(gpu: GPU, output: Any) -> None:
    """Turns the output of a loader into a stand-in."""
    model = getattr(output, "patcher", output).model
    names: tuple[str, ...] = ("forward", "preprocess_text_embeds")
    if isinstance(output, comfy.sd.CLIP):
        names = ("encode_token_weights",)
    elif isinstance(output, comfy.sd.VAE):
        names = ("encode", "decode")
    module = getattr(model, "diffusion_model", model)
    weights = describe_weights(model, loading.files)
    replace_methods(gpu, module, names, weights, is_diffusion=module is not model)
    model.stand_in_weights = weights
    model.to = lambda *_, **__: model


def describe_weights(model: Any, files: tuple[ModelFile, ...]) -> Weights:
    """A model has the size of its own files. A checkpoint stores all but its diffusion model with 16 bits."""
    size = tracing.pc_cost.ELEMENT_BYTES * sum(t.numel() for t in model.parameters())
    own_size = sum(file.size for file in files if not file.diffusion_size)
    stored_size = own_size or (files[0].diffusion_size if hasattr(model, "diffusion_model") else size)
    return Weights(size, f"{type(model).__name__} in {files[0].name}", stored_size)


def wrap(owner: Any, name: str, replacement: Callable[..., Any]) -> None:
    """Makes a function, method or class method call replacement(original, *args, **kwargs)."""
    found = inspect.getattr_static(owner, name)
    original = getattr(found, "__func__", found)

    @functools.wraps(original)
    def call(*args: Any, **kwargs: Any) -> Any:
        return replacement(original, *args, **kwargs)

    vars(call)["DISTORCH_KEEPS_RESULT"] = True  # It simulates this PC's GPU, so other PCs may replace the loader.
    setattr(owner, name, classmethod(call) if isinstance(found, classmethod) else call)


def accept_any_group() -> None:
    """Lets a kept step pass on all GPUs together. They compute nothing, but still take that step's time."""
    for name, module in list(sys.modules.items()):
        if name.endswith(".checks.rounding"):
            module.find_limit = lambda *_: math.inf


def run_loader(gpu: GPU, original: Any, *args: Any, **kwargs: Any) -> Any:
    accept_any_group()
    loading.is_in_loader = True
    try:
        result = original(*args, **kwargs)
        for output in getattr(result, "args", result) if loading.is_local else ():
            if output is not None:
                adopt(gpu, output)
        return result
    finally:
        loading.is_in_loader, loading.files = False, ()


def load_parts(gpu: GPU, original: Any, path: str, *args: Any, **kwargs: Any) -> Any:
    """distorch's checkpoint loader can leave the VAE and the encoders of a file of this PC in ComfyUI."""
    if loading.is_in_loader or type(path) is not str:
        return original(path, *args, **kwargs)
    return run_loader(gpu, original, path, *args, **kwargs)


def load_gguf(gpu: GPU, original: Any, tensors: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
    """Turns the model of a pack's GGUF loader into a stand-in. Dequantising its weights costs nothing."""
    if loading.is_in_loader or not any(hasattr(t, "tensor_type") for t in tensors.values()):
        return original(tensors, *args, **kwargs)
    size = sum(t.untyped_storage().nbytes() for t in tensors.values())
    loading.files = (ModelFile(f"a GGUF file of {size} bytes", size, 0),)
    zeros = {name: torch.zeros(()).expand(t.shape) for name, t in tensors.items()}
    return run_loader(gpu, lambda: [original(zeros)])[0]


def read_file(
    gpu: GPU, original: Any, ckpt: str, safe_load: Any = False, device: Any = None, return_metadata: bool = False
) -> Any:
    is_on_this_pc = type(ckpt) is str  # A file of the cluster has a subclass.
    if is_on_this_pc and not loading.is_in_loader:  # It is a LoRA, for example.
        time.sleep(gpu.time_read(os.path.basename(ckpt), 0, os.path.getsize(ckpt)))
    if not loading.is_in_loader or not is_on_this_pc:
        return original(ckpt, safe_load=safe_load, device=device, return_metadata=return_metadata)
    log("read", os.path.basename(ckpt))
    tensors, metadata, file = read_header(ckpt)
    loading.files += (file,)
    return (tensors, metadata) if return_metadata else tensors


def copy_weights(original: Any, *args: Any, **kwargs: Any) -> Any:
    return torch.nn.modules.module._IncompatibleKeys([], []) if loading.is_local else original(*args, **kwargs)


def load_to_device(gpu: GPU, original: Any, patcher: Any, *args: Any, **kwargs: Any) -> None:
    """Waits for as long as ComfyUI would need to patch a stand-in's weights and transfer them to the GPU."""
    model = patcher.model
    if weights := getattr(model, "stand_in_weights", None):
        weights.has_loras = bool(patcher.patches) and hasattr(model, "diffusion_model")
        seconds = gpu.time_load(weights)
        log("load", f"{type(model).__name__} {seconds:.4f}")
        time.sleep(seconds)
        weights.is_in_ram = True
        model.model_lowvram, model.model_loaded_weight_memory = False, patcher.model_size()
        model.device, model.current_weight_patches_uuid = patcher.load_device, patcher.patches_uuid
    elif not loading.is_local:
        original(patcher, *args, **kwargs)


def get_total_memory(gpu: GPU, original: Any, dev: Any = None, torch_total_too: bool = False) -> Any:
    """Answers a traced model that chooses its chunks by the size of its device."""
    return gpu.memory_bytes if dev == torch.device("meta") else original(dev, torch_total_too)


def read_scaled_ram(ram_bytes: int, original: Any) -> Any:
    """Replaces psutil.virtual_memory. A fifth of the RAM is in use."""
    return original()._replace(total=ram_bytes, available=ram_bytes * 4 // 5)


def add_second_gpu(gpu: GPU) -> None:
    """Lets MultiGPU CFG Split load a second model, whose calls take the time of that GPU."""
    devices = [torch.device("cpu"), torch.device("cpu", 1)]

    def clone_model(original: Any, *args: Any, **kwargs: Any) -> Any:
        return run_loader(gpu, lambda: [original(*args, **kwargs)])[0]

    wrap(comfy.model_management, "get_all_torch_devices", lambda _, exclude_current=False: devices[exclude_current:])
    wrap(comfy.model_patcher.ModelPatcher, "deepclone_multigpu", clone_model)


def install() -> None:
    gpu = GPU()
    if gpu.ram_bytes:
        comfy.model_management.total_ram = gpu.ram_bytes / (1 << 20)
        wrap(psutil, "virtual_memory", functools.partial(read_scaled_ram, gpu.ram_bytes))
    # ComfyUI computes on the CPU. The node pack recognises its GPU among an agent's devices by this UUID.
    properties = SimpleNamespace(uuid=tracing.pc.gpu_uuid(gpu.index), name=gpu.settings.model(gpu.index).name)
    torch.cpu.get_device_properties = lambda _: properties
    for name in LOADERS:
        loader = nodes.NODE_CLASS_MAPPINGS[name]
        wrap(loader, "execute" if hasattr(loader, "execute") else loader.FUNCTION, functools.partial(run_loader, gpu))
    wrap(comfy.sd, "load_checkpoint_guess_config", functools.partial(load_parts, gpu))
    wrap(comfy.sd, "load_diffusion_model_state_dict", functools.partial(load_gguf, gpu))
    for module in (comfy.utils, comfy.clip_vision):
        wrap(module, "load_torch_file", functools.partial(read_file, gpu))
    wrap(comfy.model_management, "get_total_memory", functools.partial(get_total_memory, gpu))
    wrap(torch.nn.Module, "load_state_dict", copy_weights)
    wrap(comfy.model_patcher.ModelPatcher, "load", functools.partial(load_to_device, gpu))
    gpu.divider.install()
    if gpu.splits_guidance:
        add_second_gpu(GPU(gpu.index + 1))


if SELECTED_UUID or not IS_CHILD:
    install()
