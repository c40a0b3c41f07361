# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A replayed module gives the result of its Python, whatever changes between steps."""

import contextlib
import gc
import importlib
import random
import types
import unittest
import weakref
from unittest import mock

import torch
import torch.nn.functional as F
from comfy import unet_blocks as blocks
from local_backend import LocalBackend

from comfyui.split_model import recording
from comfyui.split_model.recording import capture, guards, recorder, reuse
from models.test_recorder import noise

STEPS = 8
CHANGED_STEPS = (3, 4, 5)


class Model(torch.nn.Module):
    """It is not ComfyUI's code, so it runs in every step."""

    def __init__(self, block):
        super().__init__()
        self.first, self.block = torch.nn.Linear(8, 8), block()
        self.load_state_dict({k: noise(*t.shape, seed=i) / 2 for i, (k, t) in enumerate(self.state_dict().items())})
        self.options, self.rows = {}, 2

    def forward(self, step):
        options = {"sigmas": torch.tensor([8.0 - step]), "sigma": torch.tensor(8.0 - step), "residuals": [2, 3]}
        options.update(self.options, schedule=types.SimpleNamespace(step=step), indices=torch.tensor([step]))
        options["sample_sigmas"] = torch.arange(1.0 + step)
        x = self.first(noise(self.rows, 8, seed=step))
        out = self.block(x, noise(1, 8, seed=step + 10), options=options)
        if isinstance(out, tuple):
            out[0].mul_(3)
            out[2].add_(1)
            out = out[1]
        out[:] += 1  # as a patch does after a block
        return (x + out) * options["activations_shape"].pop() + len(options["residuals"]) + (out is x)


class Doubling(torch.overrides.TorchFunctionMode):
    def __torch_function__(self, function, types, args=(), kwargs=None):
        out = function(*args, **(kwargs or {}))
        return out * 2 if function is F.gelu else out


@contextlib.contextmanager
def assigning(owner, name, value):
    old = getattr(owner, name)
    setattr(owner, name, value)
    yield
    setattr(owner, name, old)


@contextlib.contextmanager
def between(change, undo):
    change()
    yield
    undo()


class Reuse(unittest.TestCase):
    def setUp(self):
        self.replays = []  # the number of operations of each
        apply = capture.Replay.apply

        def counting(replay, *args):
            self.replays.append(len(replay.subgraph.steps))
            return apply(replay, *args)

        stack = contextlib.ExitStack()
        self.addCleanup(stack.close)
        stack.enter_context(mock.patch.object(capture.Replay, "apply", counting))
        stack.enter_context(torch.inference_mode())

    def build(self, block, mode):
        """Returns a new model, and the function that computes one of its steps."""
        model = Model(getattr(importlib.reload(blocks), block)).requires_grad_(False)
        if mode == "local":
            return model, model
        self.backend, self.cache = LocalBackend(), reuse.ModuleCache()
        model.load_state_dict(self.backend.weights("file", model.state_dict()), assign=True)
        if mode == "reused":
            self.backend.attach = self.cache.attach
        return model, lambda step: recording.call(self.backend, model, step)

    def sample(self, block, mode, change=None, prepare=id):
        """Returns the result of each step. change(model) is a context that surrounds CHANGED_STEPS."""
        model, compute = self.build(block, mode)
        prepare(model)
        torch.manual_seed(1)
        random.seed(1)
        self.replays.clear()
        results = [compute(step) for step in range(CHANGED_STEPS[0])]
        with change(model) if change else contextlib.nullcontext():
            results += map(compute, CHANGED_STEPS)
        return results + [compute(step) for step in range(len(results), STEPS)]

    def check(self, block="Block", **options):
        """Compares results with a local model, and graphs with a recording. Returns the replays of the whole block."""
        want = self.sample(block, "local", **options)
        self.sample(block, "recorded", **options)
        graphs = [(g.text, [i.origin for i in g.inputs]) for g in self.backend.graphs]
        torch.testing.assert_close(self.sample(block, "reused", **options), want, rtol=0, atol=0)
        self.assertEqual([(g.text, [i.origin for i in g.inputs]) for g in self.backend.graphs], graphs)
        return sum(count > 1 for count in self.replays)

    def test_a_pure_block_is_replayed_from_its_third_call(self):
        for block in ("Block", "WritesArgument", "ReturnsArgument", "ReturnsViews", "ScalesBySigma", "UsesContainers"):
            with self.subTest(block):
                self.assertEqual(self.check(block), STEPS - 2)
        self.assertIs(torch.nn.Module._call_impl, reuse._call_module)

    def test_an_impure_block_runs_in_every_step(self):
        for block in (
            *("ComparesSigma", "ListsSigma", "ConvertsSigma", "ExportsSigma", "PassesSigmaAsNumber", "ReadsActivation"),
            *("ReadsObject", "DrawsNoise", "DrawsNumber", "KeepsActivation", "ConsumesOption", "SplitsAtIndices"),
            *("CountsInModule", "CountsInClass", "CountsInGlobal", "CountsInList", "CountsInClosure", "CountsSteps"),
        ):
            with self.subTest(block):
                self.assertEqual(self.check(block), 0)
                self.assertGreater(len(self.replays), 2 * STEPS, "its layers are not replayed")

    def test_a_change_between_steps_applies_at_once(self):
        def jitter(x):
            return x * random.random()

        def hook(module, args, out):
            return jitter(out) if isinstance(module, torch.nn.LayerNorm) else None

        def call(module, *args, **kwargs):
            out = reuse._call_module(module, *args, **kwargs)
            return jitter(out) if isinstance(module, torch.nn.LayerNorm) else out

        unchanged, patch = self.sample("Block", "local"), mock.patch.object
        for name, change in {
            "shape": lambda m: assigning(m, "rows", 3),
            "option": lambda m: mock.patch.dict(m.options, strength=0.5),
            "patch": lambda m: mock.patch.dict(m.options, patches={"middle_patch": [jitter]}),
            "built-in patch": lambda m: mock.patch.dict(m.options, patches={"middle_patch": [torch.sin]}),
            "attribute": lambda m: assigning(m.block.norm, "eps", 0.5),
            "training": lambda m: between(m.eval, m.train),
            "new attribute": lambda m: patch(m.block, "gain", 3.0),
            "list": lambda m: between(lambda: m.block.factors.__setitem__(0, 3.0), tuple),
            "weight": lambda m: assigning(m.block.to_q, "weight", m.first.weight),
            "weight's data": lambda m: assigning(m.block.to_q.weight, "data", m.first.weight * 2),
            "submodule": lambda m: assigning(m.block, "to_q", m.first),
            "class": lambda m: assigning(m.block.to_q, "__class__", torch.nn.Tanh),
            "forward of a layer": lambda m: patch(m.block.to_q, "forward", jitter),
            "forward of a class": lambda m: patch(torch.nn.LayerNorm, "forward", lambda _, x: jitter(x)),
            "class attribute": lambda m: patch(blocks.Block, "gain", 3.0),
            "function": lambda m: patch(blocks, "activate", jitter),
            "function's code": lambda m: assigning(blocks.activate, "__code__", jitter.__code__),
            "PyTorch's function": lambda m: patch(F, "gelu", torch.sin),
            "tensor's method": lambda m: patch(torch.Tensor, "tanh", jitter),
            "constant": lambda m: patch(blocks, "SHIFT", 1.0),
            "setting": lambda m: patch(blocks.args, "scale", 3.0),
            "hook": lambda m: m.block.norm.register_forward_hook(hook),
            "pre-hook": lambda m: m.block.norm.register_forward_pre_hook(lambda _, args: args[0].sin()),
            "global hook": lambda m: torch.nn.modules.module.register_module_forward_hook(hook),
            "call of modules": lambda m: patch(torch.nn.Module, "_call_impl", call),
            "autocast": lambda m: torch.autocast("cpu"),
            "function mode": lambda m: Doubling(),
        }.items():
            with self.subTest(name):
                changed = self.sample("Block", "local", change)
                self.assertFalse(torch.equal(changed[3], unchanged[3]), "the change has no effect")
                self.assertGreater(self.check(change=change), 0)

    def test_a_snapshot_covers_single_entries_grouped_entries_and_empty_containers(self):
        for name, change in {
            "only entry beside a weight": lambda layer: layer._parameters.update(bias=layer.weight),
            "equal value of another type": lambda layer: vars(layer).update(in_features=8.0),
            "renamed attribute": lambda layer: vars(layer).update(other=vars(layer).pop("in_features")),
            "empty container": lambda layer: layer._buffers.update(scale=None),
        }.items():
            with self.subTest(name):
                block = self.build("Block", "reused")[0].block
                block.to_k.bias = None
                state = guards.StateSnapshot(block)
                self.assertTrue(state.is_current())
                change(block.to_k)
                self.assertFalse(state.is_current())

    def test_a_write_into_a_merged_weight_applies_at_once(self):
        def merge(model):
            with recorder.building_weights():
                model.block.to_q.weight = torch.nn.Parameter(model.block.to_q.weight * torch.tensor([0.5]), False)

        self.assertEqual(self.check(prepare=merge), STEPS - 2)
        self.check(prepare=merge, change=lambda m: between(lambda: m.block.to_q.weight.mul_(2), tuple))

    def test_a_patch_elsewhere_keeps_the_replay(self):
        patches = {"output_block_patch": [lambda h: h, mock.Mock()]}
        self.assertEqual(self.check(prepare=lambda m: m.options.update(patches=patches)), STEPS - 2)

    def test_the_next_sampling_replays_and_unused_modules_are_freed(self):
        self.sample("Block", "recorded")
        model, compute = self.build("Block", "reused")
        want = [compute(0), compute(1)][0]
        self.cache.end_sampling()
        model.block.to_q._parameters["weight"] = model.block.to_q.weight.detach()  # as a move to ComfyUI's GPU does
        self.assertTrue(torch.equal(compute(0), want))
        self.assertEqual(len(self.replays), 2)
        block = weakref.ref(model.block)
        del model.block
        for _ in range(2):
            self.cache.end_sampling()
        self.assertIsNone(block())

    def test_a_class_that_a_node_defines_for_one_prompt_is_freed(self):
        model, compute = self.build("Block", "reused")
        model.block.__class__ = type("Patched", (blocks.Block,), {"reference": noise(8)})
        reference = weakref.ref(model.block.reference)
        compute(0), compute(1)
        model.block.__class__ = blocks.Block
        for _ in range(2):
            self.cache.end_sampling()
        gc.collect()
        self.assertIsNone(reference())

    def test_an_attribute_that_cannot_be_inspected_prevents_only_the_replay(self):
        dead = weakref.proxy(torch.nn.Tanh())
        self.assertEqual(self.check(prepare=lambda m: vars(m.block).update(owner=dead)), 0)

    def test_a_replayed_tensor_survives_a_failed_call(self):
        def fail(module, args, out):
            kept.append(out)
            raise KeyboardInterrupt

        kept, want = [], self.sample("Block", "recorded")[2]
        model, compute = self.build("Block", "reused")
        compute(0), compute(1)
        with model.register_forward_hook(fail), self.assertRaises(KeyboardInterrupt):
            compute(2)
        self.assertEqual(len(self.replays), 2)
        self.assertTrue(torch.equal(recording.call(self.backend, kept.pop), want))
