# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What ComfyUI does with the results that another GPU or an earlier prompt has computed."""

import unittest
import weakref
from unittest import mock

import torch
from prompts import plan_of, unchanged
from scripted import make_gpu

from comfyui.executor import local
from comfyui.executor.early_inputs import EarlyInputs
from comfyui.executor.output_adoption import OutputAdoption
from comfyui.executor.running import RunningPrompt
from comfyui.executor.turn import Turn
from comfyui.executor.ways.adopted_job import AdoptedJob
from comfyui.scheduler import events, queue_events
from comfyui.scheduler.actions import Placement
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.queued import EVERY_GPU, RUN_ON_KEY, EarlierResults, Held, Queued
from comfyui.scheduler.state import State


class ForeignResults(unittest.TestCase):
    def setUp(self):
        self.state = State()
        self.dispatcher = mock.Mock(query=lambda read: read(self.state))
        self.item = Queued("1", 1, unchanged(), plan_of(unchanged()), {})

    def test_a_check_computes_a_sampler_whose_earlier_result_is_held(self):
        self.state.held = {self.item.plan.digests["sampler"]: Held([["latent"]], None, copied_bytes=1)}
        early_inputs = EarlyInputs(self.dispatcher, self.item, lambda _: None)
        self.assertEqual(early_inputs.find_result("sampler", {}), [["latent"]])
        self.item.extra_data[RUN_ON_KEY] = EVERY_GPU
        self.assertIsNone(early_inputs.find_result("sampler", {}))

    def test_a_kept_slice_holds_only_its_own_values(self):
        frame = torch.rand(100, 3, 8, 8).movedim(1, -1)[:1]
        held = local.make_reusable([[frame]], 1 << 20)
        ((copied,),) = held.outputs
        self.assertTrue(copied.equal(frame))
        self.assertLessEqual(copied.untyped_storage().nbytes(), held.copied_bytes)
        self.assertIsNone(local.make_reusable([[frame]], frame.nbytes - 1))

    def test_free_memory_drops_the_kept_results_at_once(self):
        held = {"digest": Held([["latent"]], None, copied_bytes=1)}
        self.state.earlier_results = [EarlierResults(held, frozenset(held), frozenset())]
        self.state.held = held
        queue_events.free(self.state, events.FreeRequested({"free_memory": True}))
        self.assertEqual((self.state.earlier_results, self.state.held), ([], {}))

    def test_only_free_memory_drops_the_outputs_that_are_shared_with_comfyuis_cache(self):
        held = self.state.held = {"digest": Held([["latent"]], None)}
        queue_events.free(self.state, events.FreeRequested({"unload_models": True}))
        self.assertEqual(self.state.held, held)
        queue_events.free(self.state, events.FreeRequested({"free_memory": True}))
        self.assertEqual(self.state.held, {})

    def test_a_finished_turn_holds_no_values_of_an_adopted_node(self):
        nodes = frozenset({"sampler"})
        job = mock.Mock(plan=self.item.plan, item=self.item, cut=mock.Mock(prompt=nodes, sent=()))
        running = RunningPrompt(self.item, mock.Mock(has_sampled_only_in_comfyui=False))
        turn = Turn(self.dispatcher, mock.Mock(), None, None, running, mock.Mock(get_local=lambda node: None))
        placement = Placement("attic", (), nodes, keeps_loaders=True)
        data = mock.Mock(adoptable=nodes, job=job)
        turn.way = AdoptedJob(self.dispatcher, running, mock.Mock(), mock.Mock(), placement, data)
        turn.way.substitution = None
        tensors = weakref.WeakValueDictionary()

        def make_values(name):
            return [tensors.setdefault(name, torch.zeros(1))]

        def find(*_):
            result = {"is_repeated": False, "shown": None, "leaves_state": True, "generators_after": {}}
            return [], {**result, "variables": {}, "outputs": [make_values("output")]}

        with mock.patch.multiple(OutputAdoption, _find=find, _report_sampling=mock.DEFAULT):
            local.run_now(turn.way.run_node("sampler", print, None, {"image": make_values("input")}))
        self.assertEqual(set(tensors), {"input", "output"})
        turn.end()
        self.assertEqual(set(tensors), set())

    def test_only_a_child_on_an_equal_gpu_gets_no_remark_about_rounding(self):
        placement = Placement("attic", (), frozenset({"sampler"}), keeps_loaders=True)
        for equals_own, is_guest, has_remark in ((True, False, False), (True, True, True), (False, False, True)):
            self.state.household = Household((make_gpu(equals_own=equals_own),))
            data = mock.Mock(adoptable=frozenset(), job=mock.Mock(gpu="attic", is_guest=is_guest))
            with mock.patch.object(AdoptedJob, "adoption_class") as adoption:
                AdoptedJob(self.dispatcher, mock.Mock(item=self.item), mock.Mock(), mock.Mock(), placement, data)
            self.assertEqual("may round differently" in adoption.call_args.args[-1], has_remark, (equals_own, is_guest))
