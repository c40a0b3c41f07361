# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads the demo model's file without a cluster, and without changing the PC's setup."""

from __future__ import annotations

import contextlib

from ..comfy_internals.host import bundle
from ..errors import ClusterError
from . import program


def read() -> bytes:
    """Returns the file from the clone or from the program, or raises ClusterError."""
    if clone := bundle.find_clone():
        with contextlib.suppress(OSError):
            return (clone / "demo" / "demo.safetensors").read_bytes()
    try:
        done = program.run("setup", "--print-demo")
    except program.SetupError as e:
        raise ClusterError(f"the demo model is part of the distorch program. {e}", "no_connection") from None
    if done.returncode:
        what = f"{done.args[0]} did not return the demo model (exit code {done.returncode})."
        raise ClusterError(f"{what} {program.advise_installing()}", "no_connection")
    return done.stdout
