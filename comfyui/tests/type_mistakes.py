# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Mistakes that mypy must find. It reports an unused ignore comment if it misses one. This file never runs."""

import comfy.model_management
import torch

from comfyui.split_model.recording.recorder import Recorder
from comfyui.split_model.sampling.forms import Forms


def make_mistakes(state: Forms, recorder: Recorder) -> None:
    torch.zeros_lik(torch.ones(1))  # type: ignore[attr-defined]
    comfy.model_management.get_torch_devise()  # type: ignore[attr-defined]
    comfy.model_management.vae_dtype(allowed=[])  # type: ignore[call-arg]
    assert state.recorded_run and recorder.capture
    state.recorded_run.notfy([])  # type: ignore[attr-defined]
    recorder.capture.stopp("")  # type: ignore[attr-defined]
