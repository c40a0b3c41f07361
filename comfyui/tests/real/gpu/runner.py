# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs a case on the simulated GPU, and then on one agent."""

import contextlib
import functools
import pathlib
import re
import shlex
import sys
from unittest import mock

import comfy.memory_management
import comfy.model_management
import comfy.model_patcher
import fake_gpu
import harness
import small_worker
from agents import Agents

# These cases also load a model into ComfyUI, for which DynamicVRAM needs the real driver.
HAS_LOCAL_MODEL = re.compile("local |^model_patch/")


class OneAgent(Agents):
    """A cluster whose worker runs in small_worker.py."""

    def __init__(self, distorch: pathlib.Path, folder: pathlib.Path, *args):
        super().__init__(distorch, folder, *args)
        self.names = self.names[:1]
        python, script, wrapper = shlex.quote(sys.executable), shlex.quote(small_worker.__file__), folder / "python"
        lines = [
            "#!/bin/sh",
            f'[ "$1 $2" = "-I -c" ] || exec {python} "$@"',
            "shift 2",
            f'exec {python} -I {script} "$@"',
        ]
        wrapper.write_text("\n".join(lines) + "\n", encoding="utf-8")
        wrapper.chmod(0o755)
        self.cluster.env["DISTORCH_AGENT_TORCH_PYTHON"] = str(wrapper)


@contextlib.contextmanager
def dynamic_vram():
    """Makes the two assignments with which ComfyUI's main.py turns DynamicVRAM on."""
    with (
        mock.patch.object(comfy.memory_management, "aimdo_enabled", _enabled_flag()),
        mock.patch.object(comfy.model_patcher, "CoreModelPatcher", comfy.model_patcher.ModelPatcherDynamic),
    ):
        yield


@functools.cache
def _enabled_flag():
    """Returns the object with which the pack replaces a true aimdo_enabled. It must be called before any load."""
    from comfyui.split_model.recording import loading

    with mock.patch.object(comfy.memory_management, "aimdo_enabled", True):
        loading.install()
        return comfy.memory_management.aimdo_enabled


def compute(case: harness.Case, side: harness.Side) -> list:
    try:
        return [t.cpu() for t in harness.flatten(case.run(case.load(side), lambda: None))]
    finally:
        comfy.model_management.unload_all_models()


def run_case(case: harness.Case, agents: Agents, kill: bool) -> str:
    """Is like harness.run_case, but neither cuts the model nor kills an agent."""
    _enabled_flag()
    # With --force-fp32, ComfyUI would keep its own encoders on the CPU.
    with mock.patch.object(comfy.model_management, "text_encoder_device", return_value=fake_gpu.GPU):
        want = compute(case, harness.Side())
    assert want and all(t.isfinite().all() for t in want), "the local result is empty or not finite"
    with contextlib.nullcontext() if HAS_LOCAL_MODEL.search(case.name) else dynamic_vram():
        try:
            got = compute(case, harness.Side(agents.pack))
        except Exception as e:
            if case.refusal and re.search(case.refusal, str(e)):
                return harness.REFUSED
            raise
    assert not case.refusal, "the model was not refused"
    harness.assert_identical(got, want, "on the cluster")
    return harness.EQUAL
