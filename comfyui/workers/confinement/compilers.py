# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Lets Triton and Inductor start their compilers in a confined process, and keeps their kernels for the next one."""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
import traceback

MODULES = ("triton.", "torch._inductor.", "torch._dynamo.")
CACHE_FOLDERS = {"TRITON_CACHE_DIR": "triton", "TORCHINDUCTOR_CACHE_DIR": "inductor"}
MAX_CACHE_BYTES = 2 << 30
# It ends its process group when its standard input closes, which happens however the confined process ends.
WATCHDOG = ("/bin/sh", "-c", "read line; kill -s KILL 0")


def prepare(kernel_cache: str) -> bool:
    """Call it before the confinement. Returns False if compilers would have no cache, or could outlive this process."""
    if _measure_folder(kernel_cache) > MAX_CACHE_BYTES:  # A kernel has several files, so single ones cannot go.
        shutil.rmtree(kernel_cache, ignore_errors=True)
    try:
        for name in CACHE_FOLDERS.values():
            os.makedirs(os.path.join(kernel_cache, name), exist_ok=True)
        if sys.platform != "win32":  # There, the parent's job object ends all descendants.
            os.setpgid(0, 0)
            reader, _ = os.pipe()  # The other end stays open, and no program inherits it.
            streams = [(os.POSIX_SPAWN_DUP2, reader, 0), (os.POSIX_SPAWN_CLOSE, 1), (os.POSIX_SPAWN_CLOSE, 2)]
            os.posix_spawn(WATCHDOG[0], WATCHDOG, {}, file_actions=streams)
            os.close(reader)
    except OSError as error:
        print(f"distorch: this process cannot use compilers: {error}", file=sys.stderr)
        return False
    return True


def redirect_caches(kernel_cache: str) -> None:
    os.environ.update({variable: os.path.join(kernel_cache, name) for variable, name in CACHE_FOLDERS.items()})
    # Inductor would otherwise start a Python with PyTorch for each core, which takes ComfyUI's RAM.
    os.environ["TORCHINDUCTOR_COMPILE_THREADS"] = "1"


def is_caller() -> bool:
    """Returns whether the innermost code outside this package and the standard library is Triton's or Inductor's."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = f"{frame.f_globals.get('__name__')}."
        if not module.startswith(f"{__package__}.") and module.partition(".")[0] not in sys.stdlib_module_names:
            return module.startswith(MODULES)
    return False


def _measure_folder(folder: str) -> int:
    size = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(OSError):
                size += os.lstat(os.path.join(parent, name)).st_size
    return size
