# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The callback of ComfyUI's samplers. It records each preview."""

import comfy.utils
import script


def prepare_callback(model, steps, x0_output_dict=None):
    bar = comfy.utils.ProgressBar(steps)

    def callback(step, x0, x, total_steps):
        script.record("preview", step=step, mean=float(x0.mean()))
        bar.update_absolute(step + 1)

    return callback
