# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI takes a job's result only for the call that the job has made. A key alone does not prove that."""

import unittest
from unittest import mock

import comfy.cli_args
import comfy.local_flux
import torch

from comfyui.forwards import call_cache
from comfyui.lookahead.calls import results
from comfyui.lookahead.executor.call_answers import CallAnswers
from comfyui.lookahead.executor.job_reader import Difference
from executor.test_call_keys import Process


class Comparison(unittest.TestCase):
    def setUp(self):
        self.enterContext(mock.patch.object(call_cache.Call, "run", lambda _: torch.ones(1)))
        self.child = Process()
        self.comfyui = Process()
        _, self.result = results.capture(self.child.sampling, self.child.keys.compute(self.child.sampling))
        self.answers = CallAnswers(self.comfyui.keys, {"first": self.result}.get, ["first"], "attic")

    def find_refusal(self):
        """Makes ComfyUI's call. Returns why it cannot take the job's result, or "" if it has taken that."""
        try:
            self.assertIs(self.answers.find(self.comfyui.sampling), self.result)
        except Difference as difference:
            return str(difference)
        return ""

    def test_a_result_answers_only_one_call(self):
        self.find_refusal()
        self.assertIn("a call that its job on attic has not made", self.find_refusal())

    def test_result_of_an_equal_call_is_taken(self):
        self.assertEqual(self.find_refusal(), "")

    def test_result_of_another_key_is_refused(self):
        self.comfyui.text += 1
        self.assertIn("a call that differed from its job on attic", self.find_refusal())

    def test_result_of_other_code_is_refused(self):
        with mock.patch.object(comfy.local_flux, "AXES", comfy.local_flux.AXES[::-1]):
            self.assertIn("AXES, which differs", self.find_refusal())

    def test_result_of_other_noise_is_refused(self):
        self.comfyui.arguments["noise"] *= 2
        self.assertIn("other noise", self.find_refusal())

    def test_result_that_leaves_another_state_is_refused(self):
        latent = torch.ones(1, 16, 4, 4)
        self.result.update(last_step=[1, latent], denoised=[100 * latent])
        with mock.patch.object(type(self.comfyui.model.model), "process_latent_out", torch.clone, create=True):
            self.assertIn("converts its latents only after a sampling", self.find_refusal())
