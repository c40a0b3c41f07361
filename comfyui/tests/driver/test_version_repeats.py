# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The comparison of a guest's repeat with ComfyUI's own results."""

import math
import unittest

import torch

from comfyui.scheduler.retries.proofs import GuestVersion
from comfyui.workers.processes.repeats import OwnResult, matches, measure_error

LATENT = torch.linspace(1, 2, 8).view(2, 4)
SIGMAS = torch.tensor([1.0, 0.5, 0.0])


def make_steps(error=0.0, effect=0.01, sigmas=SIGMAS, count=2):
    """The error and the effect of the disturbance are in the last step."""
    tensors = [LATENT, LATENT * (1 + error)][:count]
    disturbed = [LATENT, tensors[-1] * (1 + effect)][:count]
    return {"arguments": {"sigmas": [sigmas]}, "tensors": tensors, "disturbed": disturbed}


def matches_steps(**changes):
    own = OwnResult([[LATENT]], make_steps())
    return matches(own, {"outputs": [[0 * LATENT]], "first_steps": make_steps(**changes)}, is_exact=False)


class Comparison(unittest.TestCase):
    def test_the_limit_of_a_step_follows_the_effect_of_the_disturbance(self):
        self.assertTrue(matches_steps(error=0.03, effect=0.01))
        self.assertFalse(matches_steps(error=0.03, effect=0.005))
        self.assertFalse(matches_steps(error=0.3, effect=1.0))

    def test_another_schedule_or_a_missing_step_proves_nothing(self):
        self.assertFalse(matches_steps(sigmas=SIGMAS * 1.001))
        with self.assertRaises(ValueError):
            matches_steps(count=1)

    def test_only_an_unequal_gpu_may_round_an_output_differently(self):
        own = OwnResult([[{"samples": LATENT}], None], None)
        for factor, expected in ((1, [True, True]), (1 + 1e-6, [False, True]), (1.05, [False, False])):
            result = {"outputs": [[{"samples": LATENT * factor}], None]}
            self.assertEqual([matches(own, result, is_exact) for is_exact in (True, False)], expected)

    def test_large_values_hide_no_change_of_a_schedule_or_of_a_token(self):
        self.assertEqual(measure_error(torch.tensor([100, 0.01]), torch.tensor([100, 0.011])), math.inf)
        text = torch.tensor([[[1000.0, 1000], [1, 1], [0, 0]]])
        self.assertAlmostEqual(measure_error(text, text * torch.tensor([[1], [1.5], [1]])), 0.5)

    def test_any_other_difference_is_infinite(self):
        whole = torch.arange(1000)
        pairs = [("a", "b"), (1, 1.0), ([1], [1, 1]), ({"a": 1}, {"b": 1}), (LATENT, LATENT[None]), (LATENT, None)]
        pairs += [
            (LATENT, LATENT * math.nan),
            (0 * LATENT, LATENT),
            (whole, whole.clamp(min=1)),
            (LATENT, LATENT.double()),
        ]
        self.assertEqual([measure_error(*pair) for pair in pairs], [math.inf] * len(pairs))

    def test_a_proof_within_rounding_does_not_cover_an_equal_gpu(self):
        version = GuestVersion("0.29.0", frozenset({"exact"}), frozenset({"rounded"}))
        covered = [version.has_proven(key, is_equal) for key in ("exact", "rounded") for is_equal in (True, False)]
        self.assertEqual(covered, [True, True, False, True])
