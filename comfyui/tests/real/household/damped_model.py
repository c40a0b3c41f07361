# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A node pack whose node patches a model, so a guest without the pack cannot sample with that model."""


class DampModel:
    RETURN_TYPES = ("MODEL",)
    FUNCTION = "patch"
    CATEGORY = "testing"

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"model": ("MODEL",)}}

    def patch(self, model):
        patched = model.clone()
        patched.set_model_sampler_post_cfg_function(lambda step: 0.9 * step["denoised"])
        return (patched,)


NODE_CLASS_MAPPINGS = {"DampModel": DampModel}
