# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A node whose outputs ComfyUI's executor treats specially."""

from comfy_execution.graph import ExecutionBlocker


class ListAndBlocker:
    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {}}

    RETURN_TYPES, OUTPUT_IS_LIST = ("STRING", "STRING"), (True, False)
    FUNCTION, CATEGORY = "make", "distorch/test"

    def make(self):
        return ["a", "b"], ExecutionBlocker(None)


NODES = {"DistorchTestListAndBlocker": ListAndBlocker}
