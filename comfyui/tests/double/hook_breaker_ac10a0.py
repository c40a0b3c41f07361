# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: undoes a pack's replacement of a protected function."""

import comfy.model_management

_saved = {}


def save_functions():
    _saved.setdefault("cast_to", comfy.model_management.cast_to)


def restore_functions():
    vars(comfy.model_management).update(_saved)
