# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs like `python -c CODE`, but conv2d runs out of memory on wide inputs, as it would on a small GPU."""

import sys

import torch

MAX_COLUMNS = 1100


def conv2d(x, weight, bias=None, stride=(1, 1), padding=(0, 0), dilation=(1, 1), groups=1):
    if x.shape[-1] > MAX_COLUMNS:
        raise torch.OutOfMemoryError("a message that no code knows")
    return torch.convolution(x, weight, bias, stride, padding, dilation, False, (0, 0), groups)


if __name__ == "__main__":
    library = torch.library.Library("aten", "IMPL")
    library.impl("conv2d", conv2d, "CPU")
    exec(sys.argv.pop(1), {"__name__": "__main__"})
