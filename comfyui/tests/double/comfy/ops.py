# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the choice of layers and kernels."""

import torch

from . import LocalOnly

NVIDIA_MEMORY_CONV_BUG_WORKAROUND = True
MODULE_STATE = ("_v_weight", "_v_bias", "_prefetch", "_lowvram_function")
PREFETCH_FIELDS = ("xfer_dest", "signature", "resident")

disable_weight_init, manual_cast = object(), object()


def pick_operations(weight_dtype, compute_dtype, load_device=None):
    raise LocalOnly


def linear_input_act(linear, x, input_act, residual=None):
    """Its kernel reads the memory of its operands, as a fused one does."""
    x.data_ptr()
    output = torch.nn.functional.linear(input_act(x), linear.weight, linear.bias)
    return output if residual is None else output.add_(residual)


def _fp16_linear_wanted(x):
    raise LocalOnly
