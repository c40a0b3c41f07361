# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: one CPU device, and the flag of an interrupt."""

import threading

import torch


class InterruptProcessingException(BaseException):
    pass


interrupted = threading.Event()
freed = []  # calls of free_memory
loads = []  # calls of load_models_gpu
free_bytes = 0
RESERVED = 400 << 20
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


def get_free_memory(device=None):
    return free_bytes


def soft_empty_cache():
    pass


def get_total_memory(device=None):
    return 24 * 10**9


def extra_reserved_memory():
    return RESERVED


def load_models_gpu(models, memory_required=0, force_full_load=False):
    loads.append((models, memory_required))


def vae_dtype(device=None, allowed_dtypes=()):
    return torch.float16
