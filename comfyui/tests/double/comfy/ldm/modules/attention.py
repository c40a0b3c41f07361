# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the choice of the attention kernel."""

import torch

from ... import LocalOnly


def optimized_attention(q, k, v, heads, **kwargs):
    return torch.nn.functional.scaled_dot_product_attention(q, k, v)


def optimized_attention_masked(q, k, v, heads, **kwargs):
    raise LocalOnly


def optimized_attention_for_device(device, mask=False, small_input=False):
    raise LocalOnly


def attention_pytorch(q, k, v, heads, **kwargs):
    raise LocalOnly
