# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: merges pairs of LoRA matrices into a weight, in place."""


def calculate_weight(patches, weight, key):
    for strength, adapter, *_ in patches:
        up, down = adapter.weights[:2]
        weight += strength * (up.float() @ down.float())
    return weight
