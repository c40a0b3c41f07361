# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: one CPU device, and the flag of an interrupt."""

import threading

import torch

from . import LocalOnly


class InterruptProcessingException(BaseException):
    pass


interrupted = threading.Event()
freed = []  # calls of free_memory
loads = []  # calls of load_models_gpu
free_bytes = 0
total_ram = total_vram = 32 << 10  # In MiB.
current_loaded_models = []
RESERVED = EXTRA_RESERVED_VRAM = 400 << 20
OOM_EXCEPTION = torch.OutOfMemoryError


def get_torch_device():
    return torch.device("cpu")


def unet_offload_device():
    return torch.device("cpu")


def interrupt_current_processing(value=True):
    (interrupted.set if value else interrupted.clear)()


def throw_exception_if_processing_interrupted():
    if interrupted.is_set():
        interrupted.clear()
        raise InterruptProcessingException()


def free_memory(memory_required, device, keep_loaded=()):
    freed.append((memory_required, device))
    return []


def loaded_models():
    return []


def get_free_memory(dev=None, torch_free_too=False):
    return (free_bytes, 0) if torch_free_too else free_bytes


def unload_all_models():
    pass


def soft_empty_cache():
    pass


def set_cudnn_benchmark():
    pass


def cleanup_ephemeral_models():
    pass


def reset_cast_buffers():
    pass


def cast_to(weight, dtype=None, device=None):
    return weight.to(device=device, dtype=dtype)


def get_total_memory(dev=None, torch_total_too=False):
    return 24 * 10**9


def extra_reserved_memory():
    return RESERVED


def load_models_gpu(models, memory_required=0, force_full_load=False):
    import script  # It imports this module.

    script.pass_gate(script.LOAD, 0)
    loads.append((models, memory_required))


def vae_dtype(device=None, allowed_dtypes=()):
    return torch.float16


def intermediate_device():
    return torch.device("cpu")


def unet_inital_load_device(parameters, dtype):
    raise LocalOnly


def text_encoder_device():
    raise LocalOnly


def text_encoder_offload_device():
    raise LocalOnly


def text_encoder_initial_device(load_device, offload_device, model_size=0):
    raise LocalOnly


def vae_device():
    raise LocalOnly


def vae_offload_device():
    raise LocalOnly


def unet_dtype(device=None, model_params=0, supported_dtypes=(), weight_dtype=None):
    raise LocalOnly


def unet_manual_cast(weight_dtype, inference_device, supported_dtypes=()):
    raise LocalOnly


def text_encoder_dtype(device=None):
    raise LocalOnly


def supports_fp8_compute(device=None):
    raise LocalOnly


def supports_nvfp4_compute(device=None):
    raise LocalOnly


def supports_mxfp8_compute(device=None):
    raise LocalOnly


def force_channels_last():
    raise LocalOnly


def xformers_enabled_vae():
    raise LocalOnly


def pytorch_attention_enabled_vae():
    raise LocalOnly


def pin_memory(tensor, evict_active=True):
    return False


def unpin_memory(tensor):
    raise AssertionError("nothing is pinned")
