# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A double of the package comfy_aimdo in host memory, with which ComfyUI uses its default model patcher.

As with the real package, weights stay on the GPU until ComfyUI itself frees them, or another model needs their memory.
Every weight fits, unless the PC has the setting weight_scale.
"""

import collections
import contextlib
import ctypes
import functools
import importlib.machinery
import mmap
import os
import sys
import types
import weakref

MAP_NORESERVE = 0x4000
ALIGNMENT = 512
LOG_LEVELS = ("none", "critical", "error", "warning", "info", "debug", "verbose", "vverbose")

Span = collections.namedtuple("Span", "owner address size")


def _address_of(mapping):
    return ctypes.addressof(ctypes.c_char.from_buffer(mapping))


def _read_file(descriptor, start, size, address):
    os.preadv(descriptor, [(ctypes.c_char * size).from_address(address)], start)


def _view_on_host(span):
    torch = sys.modules["torch"]
    data = (ctypes.c_char * span.size).from_address(span.address)
    data.owner = span.owner  # The tensor keeps the mapping alive.
    return torch.frombuffer(data, dtype=torch.uint8)


def _view_on_gpu(span, device):
    return sys.modules["simulated_fake_gpu"].share_with_gpu(_view_on_host(span))


def _succeed(*args, **kwargs):
    return True


class Region:
    """Reserved addresses, which take RAM only where they are written."""

    def __init__(self, size, *args):
        self._mapping = mmap.mmap(-1, int(size) + mmap.PAGESIZE, mmap.MAP_PRIVATE | MAP_NORESERVE)
        self.address = _address_of(self._mapping)
        self._used_bytes = 0


class VRAMBuffer(Region):
    def size(self):
        return self._used_bytes

    def get(self, size, offset=0):
        self._used_bytes = max(self._used_bytes, offset + size)
        return Span(self, self.address + offset, size)


class HostBuffer(Region):
    def __init__(self, memory, size, prewarm=0, max_grow_size=0, **kwargs):
        super().__init__(max(size, max_grow_size))
        self._memory = memory
        self.size = 0
        self.extend(size)

    def get_raw_address(self):
        return self.address

    def extend(self, size, reallocate=False, **kwargs):
        self.truncate(size if reallocate else self.size + size)
        return self.address + self.size - size

    def truncate(self, size=0, **kwargs):
        self._memory.add_copies(size - self.size)
        self.size = size

    __del__ = truncate
    register = unregister = _succeed

    def read_file_slice(self, file, start, size, offset=0, device_ptr=0, **kwargs):
        self._memory.count_file_read(size)
        _read_file(file, start, size, self.address + offset)
        if device_ptr:
            _read_file(file, start, size, device_ptr)

    def view(self):
        return _view_on_host(Span(self, self.address, self.size))


class ModelMMAP:
    bounce = _succeed

    def __init__(self, path):
        self._file = open(path, "rb")
        self._mapping = mmap.mmap(self._file.fileno(), 0, access=mmap.ACCESS_COPY)

    def get(self):
        return _address_of(self._mapping)

    def get_file_handle(self):
        return self._file.fileno()


class ModelVBAR(Region):
    """The weights of one model. A weight becomes resident at its first use."""

    prioritize = deprioritize = set_watermark = set_watermark_limit = _succeed
    _all = weakref.WeakSet()

    def __init__(self, memory, size, *args, **kwargs):
        super().__init__(size)
        self._memory = memory
        self._resident = {}  # This has the size of each weight, by its address.
        self._loads = collections.Counter()  # by address
        self._all.add(self)

    def alloc(self, size):
        span = Span(self, self.address + self._used_bytes, size)
        self._used_bytes += -(-size // ALIGNMENT) * ALIGNMENT
        return span

    def fault(self, span):
        """Makes a weight resident, and returns a signature that changes when it is evicted.

        It returns None if the weight does not fit.
        """
        if span.address not in self._resident:
            while not self._memory.fits_weight(span.size):
                other = next((model for model in self._all if model is not self and model._resident), None)
                if other is None:
                    return None
                self._memory.add_weights(-other._resident.popitem()[1])
            self._loads[span.address] += 1
            self._resident[span.address] = span.size
            self._memory.add_weights(span.size)
        return [self._loads[span.address]]

    def loaded_size(self):
        return sum(self._resident.values())

    def free_memory(self, size=0):
        freed = self.loaded_size()
        self._resident = {}
        self._memory.add_weights(-freed)
        return freed

    __del__ = free_memory


class MallocGraph:
    """Stands for the recorded allocations of a forward. The simulated allocator needs none, so no graph ever breaks."""

    push = abort = pause = resume = _succeed
    peak_used = virtual_bytes = physical_bytes = rogue_count = 0

    def pop(self):
        return False

    def iterate(self, name=None):
        return False

    def use_stream(self, stream):
        return contextlib.nullcontext()


def install(memory):
    """Registers the package's modules. memory is a Memory of device_memory.py."""

    def read_file_to_device(file, start, size, stream, address, *args, **kwargs):
        memory.count_file_read(size)
        _read_file(file, start, size, address)

    class BoundHostBuffer(HostBuffer):  # ComfyUI derives a class from it.
        __init__ = functools.partialmethod(HostBuffer.__init__, memory)

    library = types.SimpleNamespace()
    library.set_simple_vram_headroom = _succeed
    modules = {
        "control": {
            **dict.fromkeys(["init", "init_device", "init_devices", "set_simple_vram_headroom", "analyze"], _succeed),
            **{f"set_log_{level}": _succeed for level in LOG_LEVELS},
            "lib": library,
        },
        "host_buffer": {
            "HostBuffer": BoundHostBuffer,
            "cleanup_file_reader": _succeed,
            "read_file_to_device": read_file_to_device,
        },
        "malloc_graph": {"MallocGraph": MallocGraph, "record": lambda *args, **kwargs: MallocGraph()},
        "storage": {"fast_disk": lambda path: None},  # The real one has an answer only on Windows.
        "vram_buffer": {"VRAMBuffer": VRAMBuffer},
        "model_mmap": {"ModelMMAP": ModelMMAP},
        "model_vbar": {
            "ModelVBAR": functools.partial(ModelVBAR, memory),
            "vbar_fault": lambda span: span.owner.fault(span),
            "vbar_unpin": _succeed,
            "vbar_signature_compare": lambda a, b: bool(a) and a == b,
            "vbars_reset_watermark_limits": _succeed,
            "vbars_analyze": lambda *args: 0,
        },
        "torch": {"aimdo_to_tensor": _view_on_gpu, "hostbuf_to_tensor": HostBuffer.view},
    }
    package = sys.modules["comfy_aimdo"] = types.ModuleType("comfy_aimdo")
    package.__path__ = []
    package.__spec__ = importlib.machinery.ModuleSpec("comfy_aimdo", None)
    for name, members in modules.items():
        module = sys.modules[f"comfy_aimdo.{name}"] = types.ModuleType(f"comfy_aimdo.{name}")
        vars(module).update(members, __file__=__file__)  # The boundary check reads a module's source.
        setattr(package, name, module)
