# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Puts every process of one Python environment on a simulated CUDA GPU: ComfyUI, its child and the PyTorch worker.

A .pth file calls install(), which also works with `python -I` and before a child confines itself. It does nothing
unless the variable SIMULATED_GPU names a folder of torchtest/pc.py. It adds these properties to fake_gpu.py:

- Contexts and allocations count against the PC's GPU, and the memory fraction is enforced (device_memory.py).
- Kernels round differently from the CPU's, take waiting time, and can fail (device_kernels.py).
- ComfyUI has dynamic VRAM (dynamic_vram.py).
- torch.compile traces a model with its guards, but runs that graph with the ordinary kernels.
- RAM and Windows' commit limit can be finite (host_memory.py).
- A process lists all GPUs that CUDA_VISIBLE_DEVICES leaves, but can compute only on the first of them.
"""

import collections
import contextlib
import functools
import importlib.machinery
import importlib.util
import os
import pathlib
import sys
import time
import types

HERE = pathlib.Path(__file__).resolve().parent
PC_SOURCE = HERE.parents[3] / "agent/engine/torch/torchtest/pc.py"
SETTINGS_SECONDS = 0.1  # A process sees a changed setting after this time.


def load(path):
    """Imports a file without its folder, whose other modules would hide ComfyUI's."""
    spec = importlib.util.spec_from_file_location(f"simulated_{path.stem}", path)
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


class Machine:
    """The simulated PC, as one of its processes sees it."""

    def __init__(self, folder):
        self.stand_in = load(PC_SOURCE)
        self.pc = self.stand_in.PC(folder)
        self.role = "worker" if sys.flags.isolated else "comfyui"
        if os.environ.get("DISTORCH_LOOKAHEAD_CHILD"):
            self.role = "child"
        self._settings = self.pc.settings()
        self._read_at = time.monotonic()

    @property
    def settings(self):
        if time.monotonic() - self._read_at > SETTINGS_SECONDS:
            self._settings = self.pc.settings()
            self._read_at = time.monotonic()
        return self._settings

    def list_visible_gpus(self):
        """Returns indexes of pc.py. ComfyUI sets the variable after the start of its process."""
        indexes = range(len(self.settings.gpus))
        if "CUDA_VISIBLE_DEVICES" not in os.environ:
            return list(indexes)
        by_name = {name: gpu for gpu in indexes for name in (str(gpu), f"GPU-{self.stand_in.gpu_uuid(gpu)}")}
        return [by_name[name] for name in os.environ["CUDA_VISIBLE_DEVICES"].split(",") if name in by_name]

    @property
    def gpu(self):
        """The GPU on which this process computes."""
        return self.list_visible_gpus()[0]

    def has_fault(self, name):
        return f"{self.role}-{name}" in self.settings.faults


class AfterImport:
    """An import hook that calls a function with a module when that module has been imported.

    A name that begins with a dot stands for the end of a module's name.
    """

    def __init__(self, actions):
        self._actions = actions

    def find_spec(self, name, path=None, target=None):
        key = next((key for key in self._actions if key == name or key[0] == "." and name.endswith(key)), None)
        spec = importlib.machinery.PathFinder.find_spec(name, path) if key else None
        if spec is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_act(module):
            execute(module)
            self._actions.pop(key)(module)

        spec.loader.exec_module = execute_and_act
        return spec


class Event:
    """All work is done when it is issued, so an event passes when it is recorded."""

    def __init__(self, *args, **kwargs):
        self._at = 0.0

    def record(self, stream=None):
        self._at = time.perf_counter()

    def elapsed_time(self, end):
        return 1000 * (end._at - self._at)

    def query(self):
        return True

    def synchronize(self):
        pass


class Device(contextlib.nullcontext):
    """Takes the place of torch.cuda.device, which PyTorch also uses with isinstance."""


def install():
    folder = os.environ.get("SIMULATED_GPU")
    # From Python 3.14 on, tqdm's lock starts that small process. It would count with the RAM of a whole ComfyUI.
    if not folder or "multiprocessing.resource_tracker" in sys.orig_argv[-1]:
        return
    machine = Machine(folder)
    memory = load(HERE / "device_memory.py").Memory(machine)
    load(HERE / "dynamic_vram.py").install(memory)
    actions = {
        "torch": lambda torch: _install_gpu(torch, machine, memory),
        "comfy_kitchen": lambda kitchen: kitchen.registry.disable("cuda"),  # Its compiled kernels need the real driver.
        **load(HERE / "host_memory.py").list_actions(machine),
    }
    sys.meta_path.insert(0, AfterImport(actions))


def _describe_gpu(machine, gpu):
    """Returns the fields of torch.cuda.get_device_properties."""
    model = machine.settings.model(gpu)
    return {
        "name": model.name,
        "major": model.capability[0],
        "minor": model.capability[1],
        "total_memory": machine.settings.memory_mib[gpu] * machine.stand_in.MIB,
        "uuid": machine.stand_in.gpu_uuid(gpu),
        "is_integrated": 0,
    }


def _without_inductor(compile_model):
    """Inductor's kernels for a GPU need the real driver."""

    def run_graph(graph, inputs, **options):
        return graph

    @functools.wraps(compile_model)
    def trace(*args, **kwargs):
        return compile_model(*args, **{**kwargs, "backend": run_graph})

    return trace


def _install_gpu(torch, machine, memory):
    if reads := sys.modules.get("distorch_confinement.reads"):  # These files stand for the driver's.
        reads.SYSTEM_PATHS += (str(machine.pc.folder), str(HERE))
    fake_gpu = load(HERE / "fake_gpu.py")
    kernels = load(HERE / "device_kernels.py").Kernels(machine)
    visible = machine.list_visible_gpus()
    properties = [types.SimpleNamespace(**vars(fake_gpu.properties) | _describe_gpu(machine, gpu)) for gpu in visible]
    fake_gpu.properties = properties[0]

    def find_index(device):
        return device if isinstance(device, int) else torch.device(device or "cuda").index or 0

    def set_device(device):
        if find_index(device):
            raise RuntimeError(f"a process can simulate only cuda:0, not {device}; set agent.torch.workers to per-gpu")
        memory.create_context()

    fake_gpu.install(choose_kernel=kernels.choose, on_allocation=memory.count)
    vars(torch.cuda).update(
        Event=Event,
        device=Device,
        set_stream=lambda stream: None,
        current_blas_handle=lambda: 0,
        device_count=lambda: len(visible),
        get_device_properties=lambda device=None: properties[find_index(device)],
        get_arch_list=lambda: [machine.settings.model(gpu).arch for gpu in visible],
        is_initialized=lambda: memory.has_context,
        set_device=set_device,
        synchronize=lambda device=None: memory.create_context(),
        empty_cache=memory.empty_cache,
        mem_get_info=lambda device=None: (memory.read_free_bytes(), memory.total_bytes),
        memory_allocated=lambda device=None: memory.allocated_bytes,
        memory_reserved=lambda device=None: memory.reserved_bytes,
        max_memory_allocated=lambda device=None: memory.peak_bytes,
        reset_peak_memory_stats=lambda device=None: memory.reset_peak(),
        memory_stats=lambda device=None: collections.defaultdict(int, memory.describe()),
        set_per_process_memory_fraction=lambda fraction, device=None: memory.set_fraction(fraction),
    )
    torch.compile = _without_inductor(torch.compile)
    torch.cuda.memory.memory_summary = torch.cuda.memory_summary
    torch.backends.cuda.can_use_efficient_attention = lambda *args, **kwargs: True
