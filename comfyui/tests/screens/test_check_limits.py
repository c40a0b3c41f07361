# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The limit of a model's check accepts correct GPUs that round differently. The CPU stands for both GPUs."""

import itertools
import unittest

import torch

from comfyui.checks import rounding, verdict

WIDTH = 64
FP8 = torch.float8_e4m3fn
# Each name has the type of the activations, and whether the weights and the operands of products are in fp8.
TYPES = {"f16": (torch.float16, False), "bf16": (torch.bfloat16, False), "fp8": (torch.bfloat16, True)}


def predict(name, blocks, parts=1, factor=1.0):
    """Returns the prediction of a transformer with random weights.

    It sums each product from several rounded parts, as a split-K kernel does, and multiplies it by a factor.
    """
    dtype, is_fp8 = TYPES[name]
    generator = torch.Generator().manual_seed(blocks)

    def round_to(values, kind=dtype):
        return values.to(kind).float()

    def project(x, outputs, is_last=False):
        weight = torch.randn(x.shape[-1], outputs, generator=generator)
        weight = round_to(round_to(weight, torch.bfloat16), FP8 if is_fp8 else dtype)
        x = round_to(x, FP8) if is_fp8 and not is_last else x  # Files keep their last layer unquantised.
        sums = (round_to(a @ b / len(weight) ** 0.5) for a, b in zip(x.chunk(parts, -1), weight.chunk(parts)))
        return round_to(factor * sum(sums))

    def normalise(x):
        return round_to(torch.nn.functional.layer_norm(x, [WIDTH]))

    x = round_to(torch.randn(48, WIDTH, generator=generator))
    for _ in range(blocks):
        query, key, value = project(normalise(x), 3 * WIDTH).chunk(3, -1)
        attended = round_to(round_to((query @ key.T / WIDTH**0.5).softmax(-1)) @ value)
        x = round_to(x + project(attended, WIDTH))
        x = round_to(x + project(round_to(torch.nn.functional.gelu(project(normalise(x), 4 * WIDTH))), WIDTH))
    return project(normalise(x), WIDTH, is_last=True)


def measure(own, blocks, **other):
    """Returns the error of another GPU, and its limit."""
    expected = predict(own, blocks)
    found = predict(**{"name": own, **other}, blocks=blocks)
    arithmetic = rounding.Arithmetic(is_bf16=own != "f16", rounds_to_8_bits=TYPES[own][1])
    error = verdict.measure_error(torch.zeros_like(expected), [expected], [found])
    return error, verdict.find_limit(blocks, arithmetic, is_equal=False)


class Limits(unittest.TestCase):
    def test_correct_but_unequal_gpus_pass_with_a_margin(self):
        pairs = [*itertools.product(("f16", "bf16"), repeat=2), ("fp8", "fp8")]
        for (own, other), blocks in itertools.product(pairs, (2, 30)):
            error, limit = measure(own, blocks, name=other, parts=4)
            print(f"\n{own} and {other}, {blocks} blocks: {100 * error:.2f} % of {100 * limit:.1f} % allowed", end="")
            self.assertTrue(0 < 2 * error < limit, (own, other, blocks, error, limit))

    def test_wrong_products_far_below_50_percent_fail(self):
        for own in ("f16", "bf16"):
            error, limit = measure(own, 30, factor=1.15)
            self.assertTrue(limit < error < 0.5, (own, error, limit))
