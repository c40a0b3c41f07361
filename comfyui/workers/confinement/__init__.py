# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps a child process from writing files, starting programs and opening connections. reads.py limits its reads.

This stops the accidental side effects of ordinary node packs. It is no defence against hostile code.
The child loads this folder as a top-level package before PyTorch, so it imports only the standard library.
"""

from __future__ import annotations

import ctypes.util
import os
import sys
import tempfile
from collections.abc import Container, Sequence

from . import audit, compilers, linux, selftest, tuning, windows
from .audit import Denied, ExemptFiles, take_denial
from .reads import JobThread, ReadLimits
from .tuning import Tuning

__all__ = ["Denied", "ExemptFiles", "JobThread", "ReadLimits", "Tuning", "confine", "take_denial", "work_folder"]

# Each of these variables names a folder that a library writes to, mostly for compiled kernels.
CACHE_VARIABLES = (
    tuning.VARIABLE,
    "AMD_COMGR_CACHE_DIR",
    "CUDA_CACHE_PATH",
    "CUPY_CACHE_DIR",
    "MIOPEN_CUSTOM_CACHE_DIR",
    "MIOPEN_USER_DB_PATH",
    "MPLCONFIGDIR",
    "NEO_CACHE_DIR",
    "NUMBA_CACHE_DIR",
    "PYTORCH_KERNEL_CACHE_PATH",
    "SYCL_CACHE_DIR",
    "TORCH_EXTENSIONS_DIR",
    "TORCHINDUCTOR_CACHE_DIR",
    "TRITON_CACHE_DIR",
)


def work_folder(scratch: str) -> str:
    """Returns the folder in which the confined process may write."""
    return os.path.join(scratch, "work")


def confine(
    scratch: str,
    hidden_files: Sequence[str] = (),
    lowers_integrity: bool = True,
    kernel_cache: str = "",
    exempt: Container[str] = (),
) -> list[str]:
    """Confines this process until it ends. Call it while the process has one thread.

    Returns the gaps: the actions among "write", "connection" and "program" that native code can still perform.
    Python code is denied all three on every system, and cannot read hidden_files, which may be folders. It can
    read the files that exempt holds at that time.
    The caller deletes scratch. Without lowers_integrity, Windows keeps the gap "write".

    kernel_cache is a further writable folder, which outlasts the process. With it, Triton and Inductor may start
    programs. So may native code, which is no gap, because those programs are confined too and end with this process.
    """
    work = os.path.realpath(work_folder(scratch))
    os.makedirs(work, exist_ok=True)
    has_compilers = bool(kernel_cache) and compilers.prepare(kernel_cache)
    writable = [work, os.path.realpath(kernel_cache)] if has_compilers else [work]
    with selftest.Probe(os.path.join(scratch, selftest.FOLDER)) as probe:
        gaps = linux.restrict_process(writable, has_compilers)
        gaps |= windows.restrict_process(writable, has_compilers, lowers_integrity)
        gaps |= probe.find_gaps(tests_programs=not has_compilers)
    _redirect_writes(work)
    if has_compilers:
        compilers.redirect_caches(writable[-1])
    if sys.platform == "linux":
        ctypes.util.find_library = linux.find_library
    audit.install_hook(writable, hidden_files, exempt, has_compilers, system_denies_writes="write" not in gaps)
    return [gap for gap in ("write", "connection", "program") if gap in gaps]


def _redirect_writes(work: str) -> None:
    """Points temporary files and caches to the work folder."""
    for variable in CACHE_VARIABLES:
        os.environ[variable] = os.path.join(work, variable.lower())
        os.makedirs(os.environ[variable], exist_ok=True)
    os.environ.update(TMPDIR=work, TEMP=work, TMP=work)
    tempfile.tempdir = work
    sys.dont_write_bytecode = True
