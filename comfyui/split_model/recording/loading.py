# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs ComfyUI's own loaders on the headers of the cluster's files.

    with loading(cluster):
        model = comfy.sd.load_diffusion_model(path(cluster, "diffusion_models", name))

The resulting modules have weights without memory. To ComfyUI they are on the CPU and have a size of one byte, so its
memory manager never moves, pins or evicts anything for them. Only the arguments of loading() choose their dtype, and
not ComfyUI's GPU or its flags. All replacements apply only to a thread that is loading or recording.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from ...cluster.cluster import Cluster
from ...cluster.endpoint import outage
from ...comfy_internals import boundary
from ...comfy_internals.host import provenance
from .. import recording
from . import dtypes, reuse
from . import state as recording_state
from .headers import File, Reader, path
from .overrides import MANAGEMENT, override, override_flag, override_method, returning
from .recorder import building_weights
from .storage import Storage

__all__ = ["File", "assuming_memory", "install", "list_devices", "loading", "path"]

CPU = torch.device("cpu")
HALF_DTYPES = (torch.float16, torch.bfloat16)
MAX_ALLOCATED_ELEMENTS = 1 << 14  # a larger parameter has no memory until the file's weight replaces it
MAX_FETCHED_BUFFER_ELEMENTS = 1 << 10  # nodes use small buffers, such as a VAE's means, outside of any forward
RECORDING_MEMORY = 12 << 30  # bytes of device memory that a model sees if it chooses chunks by that
DEVICE_FUNCTIONS = (
    "get_torch_device",
    "unet_offload_device",
    "unet_inital_load_device",
    "text_encoder_device",
    "text_encoder_offload_device",
    "text_encoder_initial_device",
    "vae_device",
    "vae_offload_device",
)
ATTENTION = "comfy.ldm.modules.attention"


class _Thread(threading.local):
    load: _Load | None = None
    memory: Callable[[], int] | None = None


_thread = _Thread()


def install() -> None:
    """Installs the replacements once. A model that loading() did not build needs them before it is recorded."""
    boundary.require(boundary.Feature.MODELS, boundary.Feature.RECORDING)
    with recording_state.overrides.install_lock:
        _install()
        recording_state.overrides.restore_management()


@contextlib.contextmanager
def loading(
    cluster: Cluster,
    dtype: torch.dtype | None = None,
    allocate: bool = False,
    wanted: dict[str, Any] | None = None,
    storage: Storage | None = None,
    vae_dtype: torch.dtype | None = None,
) -> Iterator[None]:
    """Makes ComfyUI's loaders read headers from the cluster in this thread.

    Files are named by path(), or by their names in ComfyUI's model folders. A dtype of None selects each model's
    default on the GPUs that the spec `wanted` allows. allocate gives parameters memory until they are loaded, for
    constructors that compute with them. storage applies to diffusion models and encoders. vae_dtype replaces dtype for
    the VAE of a checkpoint.
    """
    install()
    load, outer = _Load(cluster, dtype, allocate, wanted or {}), _thread.load
    load.storage = storage
    load.vae_dtype = vae_dtype or dtype
    _thread.load = load
    try:
        with building_weights(), load:
            yield
    finally:
        _thread.load = outer
    load.fill_missing()


@contextlib.contextmanager
def assuming_memory(find_size: Callable[[], int]) -> Iterator[None]:
    """Makes ComfyUI size its tiles for a device of find_size() bytes in this thread. Most decodes never ask."""
    outer, _thread.memory = _thread.memory, functools.cache(find_size)
    try:
        yield
    finally:
        _thread.memory = outer


def list_devices(cluster: Cluster) -> list[dict[str, Any]]:
    """Returns the devices of all nodes, as GET /v1/nodes describes them."""
    return [device for node in _list_nodes(cluster) for device in node.get("devices") or [] if not device.get("lost")]


def _list_nodes(cluster: Cluster) -> list[dict[str, Any]]:
    answer = outage.get(cluster.client, "/v1/nodes")
    return list(answer["nodes"] if isinstance(answer, dict) else answer)


class _Load(torch.overrides.TorchFunctionMode):
    """The state of one loading() context. As a mode, it fetches the weights that a loader inspects."""

    def __init__(self, cluster: Cluster, dtype: torch.dtype | None, allocate: bool, wanted: dict[str, Any]) -> None:
        super().__init__()
        self.cluster, self.dtype, self.allocate, self.wanted = cluster, dtype, allocate, wanted
        self.storage: Storage | None = None
        self.vae_dtype = dtype
        self.compute_dtype: torch.dtype | None = None  # of a diffusion model whose storage has another dtype
        self.reader = Reader(cluster, dtype or torch.bfloat16)
        self.modules: dict[int, torch.nn.Module] = {}  # all that have parameters
        # It has the old and the new parameter, by the old one's id.
        self.replaced: dict[int, tuple[torch.Tensor, torch.nn.Parameter]] = {}
        self.joining: torch.Tensor | None = None  # any weight of the file, while a loader joins weights in place

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if function is torch.count_nonzero:  # model detection tests weights that are larger than the recorder reads
            args = (self.reader.fetch(args[0]), *args[1:])
        elif function is torch.empty and self.joining is not None:
            return self.joining.new_empty(*args, **kwargs)
        return function(*args, **kwargs)

    @functools.cached_property
    def gpus(self) -> list[dtypes.Gpu]:
        return dtypes.find_gpus(_list_nodes(self.cluster), self.wanted)

    def convert(
        self, module: torch.nn.Module, weight: torch.Tensor, built: torch.dtype, own: list[Any]
    ) -> torch.Tensor:
        """Returns the value of a parameter that was built in a dtype. own has all of the module's weights."""
        if self.storage is None or not self.storage.is_fp8 or built != self.storage.dtype:
            return _convert(weight, built)
        dtype = self.compute_dtype or weight.dtype  # agents store no weight in fp8 that a graph has computed
        return _convert(self.storage.round(weight, dtype) if self.storage.rounds_layer(module, own) else weight, dtype)

    def fill_missing(self) -> None:
        """Restores tied parameters, and makes those that the file lacks zeros that take no memory."""
        for module in self.modules.values():
            for name, parameter in module._parameters.items():
                if id(parameter) in self.replaced:
                    module._parameters[name] = self.replaced[id(parameter)][1]
                elif parameter is not None and parameter.is_meta:
                    zeros = torch.zeros((), dtype=parameter.dtype).expand(parameter.shape)
                    module._parameters[name] = torch.nn.Parameter(zeros, requires_grad=False)


def _current() -> _Load:
    assert _thread.load is not None
    return _thread.load


def _is_loading() -> bool:
    return _thread.load is not None


def _is_loading_or_recording() -> bool:
    return _thread.load is not None or recording.is_recording()


@functools.cache
def _install() -> None:
    _override_files()
    _override_devices()
    _override_dtypes()
    _override_kernels()


def _override_files() -> None:
    override("folder_paths", "get_full_path_or_raise", _is_loading, _find_file)
    override("comfy.utils", "load_torch_file", _is_loading, _read_file)
    override("comfy.model_detection", "convert_diffusers_mmdit", _is_loading, _join_weights)
    override("comfy.diffusers_convert", "cat_tensors", _is_loading, lambda _, tensors: torch.cat(tensors))
    override_method("torch.nn.modules.module", "Module.register_parameter", _is_loading, _register_parameter)
    override_method("torch.nn.modules.module", "Module._load_from_state_dict", _is_loading, _assign_weights)


def _find_file(original: Any, folder_name: str, filename: str) -> File:
    return filename if isinstance(filename, File) else path(_current().cluster, folder_name, filename)


def _read_file(
    original: Any, ckpt: str, safe_load: Any = False, device: Any = None, return_metadata: bool = False
) -> Any:
    if not isinstance(ckpt, File):
        return original(ckpt, safe_load=safe_load, device=device, return_metadata=return_metadata)
    tensors, metadata = _current().reader.read(ckpt)
    return (tensors, metadata) if return_metadata else tensors


def _join_weights(original: Any, state_dict: dict[str, torch.Tensor], *args: Any, **kwargs: Any) -> Any:
    """Runs a conversion that copies weights into torch.empty, so that the copies are recorded and not allocated."""
    load = _current()
    load.joining = next(filter(recording.is_remote, state_dict.values()), None)
    try:
        return original(state_dict, *args, **kwargs)
    finally:
        load.joining = None


def _register_parameter(original: Any, module: torch.nn.Module, name: str, parameter: Any) -> None:
    load = _current()
    load.modules[id(module)] = module
    if type(parameter) is torch.nn.Parameter and not parameter.is_meta and not load.allocate:
        if parameter.numel() > MAX_ALLOCATED_ELEMENTS:
            parameter = torch.nn.Parameter(torch.empty_like(parameter, device="meta"), requires_grad=False)
    original(module, name, parameter)


def _assign_weights(
    original: Any, module: torch.nn.Module, state_dict: Any, prefix: str, metadata: dict[str, Any], *args: Any
) -> None:
    """Assigns a module's own tensors. They get the dtype and the strides that copying them would have given."""
    load = _current()
    for name, buffer in module._buffers.items():
        if isinstance(buffer, torch.nn.Parameter):  # assigning would turn this buffer into a parameter
            module._buffers[name] = buffer.detach()
    parameters, buffers = dict(module._parameters), dict(module._buffers)
    for parameter in parameters.values():
        if parameter is not None:
            parameter.requires_grad_(False)
    for name, buffer in buffers.items():
        if buffer is not None and buffer.numel() <= MAX_FETCHED_BUFFER_ELEMENTS and prefix + name in state_dict:
            state_dict[prefix + name] = load.reader.fetch(state_dict[prefix + name])
    given = {name: state_dict.get(prefix + name) for name in parameters}
    own = [weight for weight in given.values() if weight is not None]
    original(module, state_dict, prefix, {**metadata, "assign_to_params_buffers": True}, *args)
    for name, old in parameters.items():
        if old is not None and module._parameters[name] is not old:
            new: Any = given[name] if getattr(given[name], "shape", None) == old.shape else module._parameters[name]
            new = torch.nn.Parameter(load.convert(module, new, old.dtype, own), requires_grad=False)
            module._parameters[name] = new
            load.replaced[id(old)] = old, new
    for name, buffer in buffers.items():
        if buffer is not None and (loaded := module._buffers[name]) is not None and loaded is not buffer:
            module._buffers[name] = _convert(loaded, buffer.dtype)


def _convert(tensor: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    return recording.redeclare(tensor, dtype).contiguous()


def _override_devices() -> None:
    for name in DEVICE_FUNCTIONS:
        override(MANAGEMENT, name, _is_loading, returning(CPU))
    override(MANAGEMENT, "intermediate_device", _is_loading_or_recording, returning(CPU))
    override(MANAGEMENT, "load_models_gpu", _is_loading, returning(None))
    override(MANAGEMENT, "get_total_memory", lambda: bool(_thread.memory) or recording.is_recording(), _total_memory)
    override_method("comfy.model_patcher", "ModelPatcher.__init__", _is_loading, _create_patcher)
    # With dynamic VRAM, layers are built without parameters, and conversions copy a weight before they change it.
    override_flag(
        "comfy.memory_management",
        "aimdo_enabled",
        lambda enabled: enabled if _thread.load is None else _thread.load.joining is not None,
    )


def _total_memory(original: Any, dev: Any = None, torch_total_too: bool = False) -> Any:
    if dev != CPU or torch_total_too:
        return original(dev, torch_total_too)
    if recording.is_recording() or _thread.memory is None:
        return RECORDING_MEMORY
    return _thread.memory() or original(dev, torch_total_too)


def _create_patcher(original: Any, patcher: Any, *args: Any, **kwargs: Any) -> None:
    original(patcher, *args, **kwargs)
    patcher.size = 1


def _override_dtypes() -> None:
    override(MANAGEMENT, "unet_dtype", _is_loading, _unet_dtype)
    override(MANAGEMENT, "unet_manual_cast", _is_loading, _unet_manual_cast)
    override(MANAGEMENT, "vae_dtype", _is_loading, _vae_dtype)
    override(MANAGEMENT, "text_encoder_dtype", _is_loading, _text_encoder_dtype)
    override(MANAGEMENT, "force_channels_last", _is_loading, returning(False))
    for name in ("supports_fp8_compute", "supports_nvfp4_compute", "supports_mxfp8_compute"):
        override(MANAGEMENT, name, _is_loading, returning(False))
    override("comfy.ops", "pick_operations", _is_loading, _pick_operations)


def _unet_dtype(
    original: Any,
    device: Any = None,
    model_params: int = 0,
    supported_dtypes: Sequence[torch.dtype] = HALF_DTYPES,
    weight_dtype: torch.dtype | None = None,
) -> torch.dtype:
    load = _current()
    if load.storage is None:
        return load.dtype or dtypes.choose_for_diffusion(load.gpus, supported_dtypes, weight_dtype)
    # A ControlNet's loader passes an earlier result as the only supported dtype.
    computable = [dtype for dtype in supported_dtypes if dtype.itemsize > 1] or HALF_DTYPES
    load.compute_dtype = load.dtype or dtypes.choose_for_diffusion(load.gpus, computable, None)
    return load.storage.dtype


def _unet_manual_cast(original: Any, weight_dtype: torch.dtype, *args: Any, **kwargs: Any) -> torch.dtype | None:
    load = _current()
    if load.dtype:
        return load.compute_dtype
    return dtypes.choose_manual_cast(load.gpus, load.compute_dtype or weight_dtype) or load.compute_dtype


def _text_encoder_dtype(original: Any, *args: Any, **kwargs: Any) -> torch.dtype:
    """ComfyUI stores text encoders in this dtype, and computes them in float32."""
    load = _current()
    return load.storage.dtype if load.storage else load.dtype or torch.float16


def _vae_dtype(original: Any, device: Any = None, allowed_dtypes: Sequence[torch.dtype] = ()) -> torch.dtype:
    return _current().vae_dtype or dtypes.choose_for_vae(_current().gpus, allowed_dtypes)


def _pick_operations(original: Any, weight_dtype: Any, compute_dtype: Any, *args: Any, **kwargs: Any) -> Any:
    import comfy.ops

    return comfy.ops.disable_weight_init if compute_dtype in (None, weight_dtype) else comfy.ops.manual_cast


def _override_kernels() -> None:
    """Selects the forms of attention and convolution that PyTorch has on every device."""
    for name in ("optimized_attention", "optimized_attention_masked"):
        override(ATTENTION, name, recording.is_recording, _attend)
    override(ATTENTION, "optimized_attention_for_device", _is_loading_or_recording, _choose_attention)
    override(MANAGEMENT, "xformers_enabled_vae", _is_loading, returning(False))
    override(MANAGEMENT, "pytorch_attention_enabled_vae", _is_loading, returning(True))
    override_flag("comfy.ops", "NVIDIA_MEMORY_CONV_BUG_WORKAROUND", lambda on: on and not recording.is_recording())
    # These select kernels and allocators of ComfyUI's own GPU, which need the addresses of tensors.
    override("comfy.ops", "_fp16_linear_wanted", recording.is_recording, returning(False))
    override("comfy.model_prefetch", "malloc_graph_enabled", recording.is_recording, returning(False))
    override("comfy.model_prefetch", "make_prefetch_queue", recording.is_recording, returning(None))


def _choose_attention(original: Any, *args: Any, **kwargs: Any) -> Any:
    return original(*args, **kwargs) if provenance.changes_formula(original) else _pytorch_attention


def _attend(original: Any, *args: Any, **kwargs: Any) -> torch.Tensor:
    """Keeps another node pack's replacement of ComfyUI's attention, unless it only selects a kernel."""
    return (original if provenance.changes_formula(original) else _pytorch_attention)(*args, **kwargs)


def _pytorch_attention(*args: Any, preferred_attention: Any = None, **kwargs: Any) -> torch.Tensor:
    """Calls PyTorch's attention. preferred_attention would replace it with a kernel of ComfyUI's own GPU."""
    attend = sys.modules[ATTENTION].attention_pytorch
    if "transformer_options" in kwargs:  # they differ in every block, but patches such as IPAdapter omit them
        return attend(*args, **kwargs)
    return reuse.call_function(attend, *args, **kwargs)
