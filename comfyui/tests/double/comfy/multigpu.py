# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The double of ComfyUI's copies of a model, on a machine with two GPUs."""


def create_multigpu_deepclones(model, max_gpus, gpu_options=None, reuse_loaded=False):
    model.deepclone_multigpu(new_load_device="cuda:1")
    return model.clone()
