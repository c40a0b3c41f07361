# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: ComfyUI reads its command line only if a program has asked for that."""

args_parsing = False


def enable_args_parsing(enable=True):
    global args_parsing
    args_parsing = enable
