# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the choice of layers and kernels."""

from . import LocalOnly

NVIDIA_MEMORY_CONV_BUG_WORKAROUND = True
MODULE_STATE = ("_v_weight", "_v_bias", "_prefetch")

disable_weight_init, manual_cast = object(), object()


def pick_operations(weight_dtype, compute_dtype, load_device=None):
    raise LocalOnly


def _fp16_linear_wanted(x):
    raise LocalOnly
