# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the function that the node pack replaces while it loads."""


def load_torch_file(ckpt, safe_load=False, device=None, return_metadata=False):
    raise AssertionError(f"{ckpt} was opened as a local file")
