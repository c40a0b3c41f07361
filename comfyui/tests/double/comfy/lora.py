# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: merges differences, other models and pairs of LoRA matrices into a weight, in place."""


def calculate_weight(patches, weight, key, original_weights=None):
    for strength, value, strength_model, *_ in patches:
        if strength_model != 1.0:
            weight *= strength_model
        if isinstance(value, list):
            value = (calculate_weight(value[1:], value[0][0].float().clone(), key),)
        weight += strength * (
            value[0] if isinstance(value, tuple) else value.weights[0].float() @ value.weights[1].float()
        )
    return weight
