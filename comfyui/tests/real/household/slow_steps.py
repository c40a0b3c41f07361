# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A node pack with which each step of the demo model takes a second without using the CPU, as on a GPU.

It has no node, so a guest needs no consent to it.
"""

import functools
import time

from comfy.ldm.flux.model import Flux

NODE_CLASS_MAPPINGS = {}
STEP_SECONDS = 1.0

_forward = Flux.forward


@functools.wraps(_forward)
def forward(*args, **kwargs):
    time.sleep(STEP_SECONDS)
    return _forward(*args, **kwargs)


Flux.forward = forward
