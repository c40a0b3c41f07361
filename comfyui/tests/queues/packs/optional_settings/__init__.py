# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A pack that looks for optional settings in its folder, as Ultimate SD Upscale does."""

import os

import nodes


class OptionalSampler(nodes.KSampler):
    def run(self, **inputs):
        has_settings = os.path.exists(os.path.join(os.path.dirname(__file__), "settings", "config.json"))
        return ({"samples": super().run(**inputs)[0]["samples"] + has_settings},)


NODE_CLASS_MAPPINGS = {"OptionalSampler": OptionalSampler}
