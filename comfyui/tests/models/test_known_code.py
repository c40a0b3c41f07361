# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""No shortcut splits, repeats, reorders or skips the calls of another pack's code."""

import contextlib
import threading
import unittest
from unittest import mock

import server
import torch
from comfy import model_base, samplers
from comfy.model_patcher import ModelPatcher
from comfy.patcher_extension import CallbacksMP, WrappersMP
from real.other_pack import foreign, halved, replace_class
from test_lora import LoRAAdapter

from comfyui.split_model.sampling import rows
from models import test_deferred_windows as windows
from models import test_parallel_steps as steps
from models import test_recorded, test_replaced_code
from models.test_recorder import noise


def watched(function, threads=None):
    """Returns another pack's wrapper, which adds the thread of each call to a list."""
    threads = [] if threads is None else threads
    return foreign(lambda *args, **kwargs: threads.append(threading.get_ident()) or function(*args, **kwargs))


def watching(owner, name, threads=None):
    return mock.patch.object(owner, name, watched(getattr(owner, name), threads))


def pass_on(executor, *args, **kwargs):
    return executor(*args, **kwargs)


class Control(test_recorded.Control):
    def __init__(self, start=1.0, previous=None):
        super().__init__(noise(server.HIDDEN, 64) / 8, start)
        self.cond_hint_original, self.previous_controlnet = torch.ones(1, 3), previous
        self.control_model = torch.nn.Sequential(torch.nn.Tanh())


class RowsAndConditions(test_recorded.WithBothForms):
    def setUp(self):
        super().setUp()
        self.model.forms.records_apart = True
        self.enterContext(mock.patch.object(rows, "TENSOR_CLASSES", ("Held",)))  # the double's class of conditions

    def count_graphs(self, model, control):
        self.backend.graphs.clear()
        self.sample(model, 2.0, server.condition(control=control), steps=1, batch=2)
        return len(self.backend.graphs)

    def test_a_controlnet_with_a_strength_for_each_row(self):
        control, strengths = Control(), torch.tensor([0.0, 1.0]).view(-1, 1, 1)
        replace_class(control, "get_control", lambda get: foreign(lambda c, x, t: get(c, x, t) * strengths[: len(x)]))
        with mock.patch("comfyui.split_model.forwards.runs.Run.notify") as notify:
            got = self.sample(self.model, positive=server.condition(control=control), batch=2)
        self.assertIn("stay together because of another pack's", notify.call_args.args[0][0])
        want = self.sample(self.model, positive=server.condition(control=Control()), batch=2)
        torch.testing.assert_close(got[1], want[1])
        self.assertFalse(torch.allclose(got[0], want[0]))

    def test_unknown_code_keeps_a_step_together(self):
        hook = watched(lambda *args: None)
        changes = {
            "instance": lambda m, c: watching(c, "get_control"),
            "base class": lambda m, c: watching(test_recorded.Control, "get_control"),
            "chain": lambda m, c: watching(c.previous_controlnet, "get_control"),
            "layer": lambda m, c: replace_class(c.control_model[0]),
            "layer's hook": lambda m, c: c.control_model[0].register_forward_hook(hook),
            "global hook": lambda m, c: torch.nn.modules.module.register_module_forward_hook(hook),
            "condition": lambda m, c: watching(samplers.Held, "can_concat"),
            "sampling": lambda m, c: watching(model_base.ModelSamplingFlux, "timestep"),
            "model's helper": lambda m, c: watching(model_base.Flux, "dtype"),
            "calc_cond_batch": lambda m, c: watching(samplers, "_calc_cond_batch"),
            "its helper": lambda m, c: watching(samplers, "join"),
            "callback": lambda m, c: m.add_callback_with_key(CallbacksMP.ON_PREPARE_STATE, None, hook),
            "patcher": lambda m, c: watching(ModelPatcher, "apply_hooks"),
            "weight wrapper": lambda m, c: m.add_weight_wrapper(test_recorded.LAYER, hook),
            "inner wrapper": lambda m, c: m.wrappers[WrappersMP.CALC_COND_BATCH].update(other=[watched(pass_on)]),
        }
        for name, change in changes.items():
            model, control = self.model.clone(), Control(previous=Control())
            with self.subTest(name):
                self.assertEqual(self.count_graphs(model, control), 4)
                with change(model, control) or contextlib.nullcontext():
                    self.assertEqual(self.count_graphs(model, control), 1)

    def test_code_that_sees_no_part_of_a_step_is_no_obstacle(self):
        self.model.add_wrapper_with_key(WrappersMP.CALC_COND_BATCH, "other", watched(pass_on))
        with (
            watching(samplers.Guider, "sample"),
            watching(ModelPatcher, "load"),
            watching(model_base.Flux, "conditions"),
        ):
            self.assertEqual(self.count_graphs(self.model, Control()), 4)

    def test_late_steps_are_not_traced_with_unknown_code(self):
        control, calls = Control(0.5), []
        with watching(control, "get_control", calls):
            self.sample(self.model, positive=server.condition(control=control))
        self.assertEqual(len(calls), 3)
        with watching(test_recorded.LatePatch, "__call__", calls):
            self.sample(self.patched(test_recorded.LatePatch(torch.eye(server.HIDDEN))))
        self.assertEqual(len(calls), 6)

    def test_a_lora_applies_if_a_pack_loads_the_model(self):
        model, up, down = self.patched(), torch.ones(server.HIDDEN, 2) / 8, torch.ones(2, 64) / 8
        model.add_patches({test_recorded.LAYER: LoRAAdapter(up, down)})
        methods = {
            "load": lambda p: p.partially_load("cpu"),
            "partially_load": lambda *_: 0,
            "patch_model": lambda p, _: p.model,
        }
        with mock.patch.multiple(ModelPatcher, create=True, **methods):
            got = self.sample(model, steps=1)
        torch.testing.assert_close(got, self.expected(self.tensors["img_in.weight"] + up @ down))


class HandWritten(windows.HandWrittenCase):
    def setUp(self):
        super().setUp()
        self.threads = []
        self.enterContext(watching(model_base.ModelSamplingFlux, "timestep", self.threads))

    def assert_in_sequence(self, calls):
        self.assertEqual((self.threads, max(self.in_flight)), ([threading.get_ident()] * calls, 1))

    def test_conditions(self):
        self.sample(self.model, 2.0, negative=server.condition(9), steps=1)
        self.assert_in_sequence(2)

    def test_windows(self):
        windows.sample(self.model)
        self.assert_in_sequence(windows.WINDOWS * windows.STEPS)

    def test_step_pairs(self):
        with self.assertLogs("comfyui.cluster.late", "WARNING") as logs:
            steps.sample(self.model)
        self.assertIn("in sequence because of another pack's watched", "".join(logs.output))
        self.assert_in_sequence(steps.STEPS)

    def test_a_replaced_sampler_gets_no_step_pairs(self):
        with watching(samplers, "sample_euler"), self.assertRaisesRegex(ValueError, "another pack has replaced it"):
            steps.sample(self.model)


class Recorded(windows.RecordedCase):
    def test_guidance_may_read_the_state_of_unknown_code(self):
        with (
            watching(model_base.ModelSamplingFlux, "timestep"),
            mock.patch("comfyui.split_model.forwards.runs.Run.notify") as notify,
        ):
            steps.sample(steps.with_momentum(self.model))
        self.assertIn("together with a guidance function", str(notify.call_args_list))

    def test_a_helper_of_the_context_handler_runs_once(self):
        calls = []
        with mock.patch.object(windows.context_windows, "zip", watched(zip, calls), create=True):
            windows.sample(self.model)
        self.assertEqual(len(calls), windows.WINDOWS * windows.STEPS)


class Parts(unittest.TestCase):
    setUp, load = test_replaced_code.Parts.setUp, test_replaced_code.Parts.load

    def test_unknown_code_sees_each_tile_once(self):
        vae, calls = self.load(), []
        replace_class(vae.first_stage_model.decoder, change=lambda forward: watched(forward, calls))
        vae.decode_tiled_(noise(1, 3, 22))
        self.assertEqual((len(calls), max(self.cluster.in_flight)), (12, 1))

    def test_an_unknown_conversion_is_not_rehearsed(self):
        vae = self.load()
        vae.process_input = halved(torch.clone)
        vae.decode_tiled_(noise(1, 3, 22))
        self.assertEqual(max(self.cluster.in_flight), 1)

    def test_an_unknown_method_of_the_vae_keeps_a_batch_together(self):
        with watching(vae := self.load(), "decode_tiled_"):
            vae.decode(self.x)
        self.assertEqual(len(self.cluster.sent), 1)

    def test_each_way_of_loading_applies_the_patches_of_its_patcher(self):
        def patch_model(patcher, device, memory, load_weights):
            if load_weights:
                patcher.load(device)

        vae, up, down = self.load(), torch.ones(3, 1), torch.ones(1, 3)
        vae.first_stage_model.decoder.weight = torch.nn.Parameter(vae.first_stage_model.decoder.weight, False)
        self.cluster.deployment.bring = self.cluster.backend.bring
        plain, patched = vae.patcher, vae.patcher.clone()
        patched.attachments = plain.attachments
        patched.add_patches({"decoder.weight": LoRAAdapter(up, down)})
        with mock.patch.multiple(
            ModelPatcher, create=True, patch_model=patch_model, load=mock.Mock(), partially_load=mock.Mock()
        ):
            for load in (lambda p: p.partially_load("cpu"), lambda p: p.patch_model(load_weights=False)):
                for patcher, weight in ((patched, self.weight + up @ down), (plain, self.weight)):
                    load(patcher)
                    torch.testing.assert_close(vae.decode(self.x), weight @ self.x)
