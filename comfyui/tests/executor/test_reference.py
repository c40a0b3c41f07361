# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What ComfyUI keeps of a prompt for a spot check."""

import unittest
from unittest import mock

import torch

from comfyui.executor.loaded_files import LoadedFiles
from comfyui.executor.reference import ReferenceRecorder
from comfyui.executor.shared_rows import SharedRows
from comfyui.executor.shared_steps import Part, Step
from comfyui.executor.ways.shared_forward import SharedForward
from comfyui.workers.planning import files
from comfyui.workers.processes.repeats import OwnResult

X = torch.zeros(2, 4)  # It has two images.
LOADER = {"class_type": "VAELoader", "inputs": {"vae_name": "a.safetensors"}}


class Kept(unittest.TestCase):
    def setUp(self):
        self.dispatcher = mock.Mock()
        self.running = mock.Mock(loaded_files=LoadedFiles())
        self.running.item.prompt = {"vae": LOADER}
        self.running.item.plan.configure_mock(prompt={}, digests={"vae": ""}, jobs={})
        self.running.item.plan.find_job().samplers = set()

    def test_a_file_counts_as_comfyui_has_loaded_it(self):
        with mock.patch.object(files, "stamp_reference", return_value={"path": (1,)}) as stamp:
            self.running.loaded_files.record(LOADER, LOADER["inputs"])
            stamp.return_value = {"path": (2,)}
            ReferenceRecorder(self.dispatcher, self.running, is_complete=True).finish(set(), {}.get)
        kept = self.dispatcher.post.call_args.args[0].reference.results
        self.assertEqual(list(kept.stamps.values()), [{"path": (1,)}])

    def share_first_step(self, own, other, is_sent=True):
        """Returns the number of images that are kept for each condition."""
        sampling = SharedRows(
            mock.Mock(links=[mock.Mock(partner=mock.Mock(gpu="attic"))], has_left=False, saved_seconds=0)
        )
        sampling._outcome = mock.Mock()
        with mock.patch.multiple(sampling, _send=lambda _: is_sent, _receive=lambda *_: [X]):
            sampling._compute_parts(Step(lambda *_: [X, X], None, [1, 1], X, X, {}, ["a", "b"]), own, other)
        steps = {"forward": {"x": X, "sigma": torch.ones(2), "denoised": [X, X]}}
        way = SharedForward(self.dispatcher, self.running, {"sampler": mock.Mock(first=sampling)}, {}.get)
        way._reference = ReferenceRecorder(self.dispatcher, self.running, is_complete=False)
        way._reference._samplings["sampler"] = OwnResult([], steps)
        way.finish(set(), {}.get)
        return list(map(len, steps["forward"]["denoised"]))

    def test_no_row_of_a_partner_is_kept(self):
        by_conditions = Part([0], slice(None)), Part([1], slice(None))
        self.assertEqual(self.share_first_step(*by_conditions), [2])
        self.assertEqual(self.share_first_step(*by_conditions, is_sent=False), [2, 2])
        self.assertEqual(self.share_first_step(Part([0, 1], slice(0, 1)), Part([0, 1], slice(1, None))), [1, 1])
