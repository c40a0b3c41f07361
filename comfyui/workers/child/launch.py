# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Starts ComfyUI inside a child process with ComfyUI's own main.py, and then imports the selected node packs.

The child loads this file before ComfyUI, so it imports ComfyUI's modules only inside its functions.
"""

from __future__ import annotations

import asyncio
import builtins
import contextlib
import importlib
import logging
import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from typing import Any

# These flags apply only while ComfyUI starts, because packs may read them.
START_FLAGS = {
    "disable_all_custom_nodes": True,
    "whitelist_custom_nodes": [],
    "disable_partner_nodes": True,
}
CHILD_FLAGS = {
    "enable_manager": False,
    "enable_agent": False,
    "enable_assets": False,
    "enable_asset_hashing": False,
    "disable_assets": True,
    "database_url": "sqlite:///:memory:",
    "auto_launch": False,
    "quick_test_for_ci": False,
    "extra_model_paths_config": None,  # the parent sends its folders
}
# These keep a process without a GPU, such as the child that prepares a guest's data, off ComfyUI's GPU.
CPU_FLAGS = {"cpu": True, "enable_dynamic_vram": False, "disable_dynamic_vram": True}
# The last one opens the GPU while it is imported.
GPU_MODULES = ("torch.cuda", "torch.xpu", "torch.mps", "comfy.model_management")


class GPUError(RuntimeError):
    """The child cannot open its GPU. Its cause is the original error."""


def start_comfyui(setup: dict[str, Any], work_folder: str, loop: asyncio.AbstractEventLoop) -> None:
    """Runs ComfyUI's start-up without packs. Its server never listens, because the loop never runs it."""
    sys.argv = setup["argv"]
    sys.path[:] = setup["path"]
    asyncio.set_event_loop(loop)
    importlib.import_module("comfy.options").enable_args_parsing()
    cli_args = importlib.import_module("comfy.cli_args")
    flags = vars(cli_args.args)
    flags.update(setup["flags"])
    flags.update(CHILD_FLAGS)
    if not setup["gpu"]:
        flags.update(CPU_FLAGS)
    elif not setup["comfyuis_gpu"]:  # The flags may be those of a ComfyUI that computes on the CPU.
        flags["cpu"] = False
    if setup["fast"] is not None:
        flags["fast"] = set(cli_args.parser.parse_args(["--fast", *setup["fast"]]).fast)
    flags.update(front_end_root=work_folder, temp_directory=work_folder)  # the start-up empties the temporary folder
    flags["verbose"] = cli_args.parser.get_default("verbose")  # it also names the log files
    own_values = {name: flags[name] for name in START_FLAGS if name in flags}
    flags.update(START_FLAGS)
    with _naming_gpu_errors():
        main: Any = importlib.import_module("main")
        _open_gpu()
    _apply_folders(setup)
    main.prompt_worker = _do_nothing  # the child has its own executor
    main.cuda_malloc_warning = _do_nothing  # it needs a module that main.py imports only as a program
    main.start_comfyui(loop)
    flags.update(own_values)


def _do_nothing(*args: Any, **kwargs: Any) -> None:
    pass


def _apply_folders(setup: dict[str, Any]) -> None:
    import folder_paths

    for name, (paths, extensions) in setup["model_folders"].items():
        folder_paths.folder_names_and_paths[name] = paths, set(extensions)
    for name, path in setup["folders"].items():
        getattr(folder_paths, f"set_{name}_directory")(path)


def _open_gpu() -> None:
    """Creates the GPU's context now, so that its failure is not mistaken for one of a job."""
    import comfy.model_management
    import torch

    device = comfy.model_management.get_torch_device()
    try:
        torch.zeros(1, device=device)
    except RuntimeError as error:
        raise GPUError from error


def verify_gpu(setup: dict[str, Any]) -> None:
    """Raises GPUError unless ComfyUI has the setup's GPU. Call it after the packs' imports, which may change that."""
    import comfy.model_management

    gpu_choice = importlib.import_module("..workers.protocol.gpu_choice", setup["package"])
    device = comfy.model_management.get_torch_device()
    if mismatch := gpu_choice.find_mismatch(setup["gpu"], device, setup["comfyuis_gpu"]):
        raise GPUError from LookupError(mismatch)


@contextlib.contextmanager
def _naming_gpu_errors() -> Iterator[None]:
    try:
        yield
    except GPUError:
        raise
    except (RuntimeError, AssertionError) as error:  # PyTorch without CUDA raises the second type
        modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__))
        if any(name.startswith(GPU_MODULES) for name in modules):
            raise GPUError from error
        raise


def import_packs(
    packs: dict[str, str], confinement: Any, loop: asyncio.AbstractEventLoop, announce: Callable[[str], None]
) -> dict[str, dict[str, str]]:
    """Imports packs by name and path. Returns the reason and the traceback of each pack that has failed.

    announce gets each pack's name first, so that the parent can name an import that hangs or crashes.
    """
    import comfy.model_management
    import nodes

    hook_breaker = importlib.import_module("hook_breaker_ac10a0")
    own_classes = set(nodes.NODE_CLASS_MAPPINGS)
    failures = {}
    hook_breaker.save_functions()
    if not hasattr(sys, "monitoring"):
        forward_thread_hooks()
    for name, path in packs.items():
        announce(name)
        confinement.take_denial()
        with _collecting_warnings() as warnings, discarding_writes(confinement.Denied):
            try:
                is_imported = loop.run_until_complete(nodes.load_custom_node(path, own_classes))
            except SystemExit:
                is_imported = False
        if not is_imported:
            reason = f"{confinement.take_denial() or 'failed'} when the child process imported it"
            failures[name] = {"reason": reason, "traceback": "\n".join(warnings)}
    getattr(comfy.model_management, "set_cudnn_benchmark", _do_nothing)()  # a pack may have changed that setting
    hook_breaker.restore_functions()
    return failures


def forward_thread_hooks() -> None:
    """Has each later thread call the hooks that the module threading has at the time of an event.

    Before Python 3.12, a running thread cannot get a hook. A pack may start one at its import, for its nodes' work.
    """

    def make_forwarder(read_hook: Callable[[], Any]) -> Any:
        def forward(*event: Any) -> Any:
            hook = read_hook()
            return None if hook is None or hook is forward else hook(*event)

        vars(forward)["is_forwarder"] = True  # See node_outputs/variables/tracing.py.
        return forward

    threading.setprofile(make_forwarder(threading.getprofile))
    threading.settrace(make_forwarder(threading.gettrace))


class _Collector(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.texts: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        with contextlib.suppress(TypeError, ValueError):  # a pack's arguments may not match its format
            self.texts.append(record.getMessage())


@contextlib.contextmanager
def _collecting_warnings() -> Iterator[list[str]]:
    """ComfyUI logs the traceback of a failed import instead of raising it."""
    collector = _Collector()
    logging.getLogger().addHandler(collector)
    try:
        yield collector.texts
    finally:
        logging.getLogger().removeHandler(collector)


@contextlib.contextmanager
def discarding_writes(denied: type[Exception]) -> Iterator[None]:
    """Lets a pack save its configuration while it is imported or starts.

    ComfyUI has saved the same file at its own start.
    """
    original = builtins.open

    def open_or_discard(file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        try:
            return original(file, mode, *args, **kwargs)
        except denied:
            if "r" in mode:
                raise
            return original(os.devnull, mode.replace("x", "w"), *args, **kwargs)

    builtins.open = open_or_discard
    try:
        yield
    finally:
        builtins.open = original
