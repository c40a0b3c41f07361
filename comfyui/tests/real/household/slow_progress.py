# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A node pack with which each step in ComfyUI takes a second without using the CPU.

Unlike slow_steps.py, it replaces no function that a job calls, so a guest without this pack can serve.
"""

import time

from server import PromptServer

NODE_CLASS_MAPPINGS = {}
STEP_SECONDS = 1.0

_send_sync = PromptServer.instance.send_sync


def send_sync(event, *args, **kwargs):
    if event == "progress":
        time.sleep(STEP_SECONDS)
    return _send_sync(event, *args, **kwargs)


PromptServer.instance.send_sync = send_sync
