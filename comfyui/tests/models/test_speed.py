# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Nodes that only ask for speed pass. Nodes that change the formula are still refused."""

from __future__ import annotations

import functools
import sys
import threading
import types
from collections.abc import Callable
from typing import Any
from unittest import mock

import case
import server
import torch
from comfy import model_base
from comfy.patcher_extension import WrappersMP

from comfyui.nodes import nodes

OVERRIDE = "optimized_attention_override"
Node = Callable[[Any], object]


def wrap_attention(function: Any) -> Any:
    """Stands for ComfyUI's decorator of attention functions."""
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


@wrap_attention
def attention_pytorch(q: Any, k: Any, v: Any) -> Any:
    return v


def get_sage_func() -> Any:
    """Has the names of KJNodes' factory and kernel."""

    @wrap_attention
    def attention_sage(q: Any, k: Any, v: Any) -> Any:
        return v

    return attention_sage


def wan_sageattn_forward(self: Any, x: Any) -> Any:
    return x


def nag_forward(self: Any, x: Any) -> Any:
    return 2 * x


def set_override(model: Any, kernel: Any) -> None:
    def attention_override_sage(func: Any, *args: Any, **kwargs: Any) -> Any:
        return kernel.__wrapped__(*args, **kwargs)

    model.model_options["transformer_options"][OVERRIDE] = attention_override_sage


def set_scaling_override(model: Any, kernel: Any) -> None:
    def attention_override_sage(func: Any, *args: Any, **kwargs: Any) -> Any:
        return kernel.__wrapped__(*args, **kwargs) * 2

    model.model_options["transformer_options"][OVERRIDE] = attention_override_sage


def patch_forward(model: Any, forward: Any) -> None:
    path = "diffusion_model.double_blocks.0.img_attn"
    model.add_object_patch(f"{path}.forward", types.MethodType(forward, model.model.get_submodule(path)))


def block(model: Any) -> Any:
    return model.model.diffusion_model.double_blocks[0]


def compiled(target: Any) -> Any:
    return torch.compile(target, backend="eager")


def compile_with_wrapper(model: Any, target: Any) -> None:
    """Does what ComfyUI's set_torch_compile_wrapper does."""
    compiled(target)
    model.add_wrapper_with_key(WrappersMP.APPLY_MODEL, "torch.compile", mock.Mock(side_effect=AssertionError))


class Kernels(case.Connected):
    def setUp(self) -> None:
        super().setUp()
        self.attention = sys.modules["comfy.ldm.modules.attention"]
        self.enterContext(mock.patch.dict(vars(self.attention), attention_pytorch=attention_pytorch))
        self.server.told["class"] = "native/1/bf16"

    def sample_with_notices(self, model: Any) -> tuple[torch.Tensor, list[str]]:
        with self.assertLogs(level="INFO") as logs:
            latent = self.sample(model, cfg=2.0)
        return latent, [r.getMessage() for r in logs.records if "own kernels" in r.getMessage()]

    def assert_ignored(self, name: str, model: Any, expected: torch.Tensor) -> None:
        latent, notices = self.sample_with_notices(model)
        self.assertTrue(torch.equal(latent, expected))
        self.assertEqual(notices, [f"distorch: the cluster uses its own kernels (native/1/bf16) instead of {name}"])

    def test_options_of_a_clone_pass_with_one_line(self) -> None:
        loaded = self.load()
        expected = self.sample(loaded, cfg=2.0)
        options: list[tuple[str, Node]] = [
            ("PyTorch attention", lambda m: m.set_model_optimized_attention(attention_pytorch)),
            ("PyTorch attention", lambda m: set_override(m, attention_pytorch)),
            ("SageAttention", lambda m: set_override(m, get_sage_func())),
            ("SageAttention", lambda m: patch_forward(m, wan_sageattn_forward)),
            ("torch.compile", lambda m: compile_with_wrapper(m, m.model.diffusion_model)),
            ("torch.compile", lambda m: compile_with_wrapper(m, block(m))),
            ("torch.compile", lambda m: m.add_object_patch("diffusion_model", compiled(m.model.diffusion_model))),
            ("torch.compile", lambda m: m.add_object_patch("diffusion_model.double_blocks.0", compiled(block(m)))),
            (
                "SageAttention, torch.compile",
                lambda m: (set_override(m, get_sage_func()), compile_with_wrapper(m, block(m))),
            ),
        ]
        for i, (name, node) in enumerate(options):
            with self.subTest(name, case=i):
                model = loaded.clone()
                node(model)
                self.assert_ignored(name, model.clone(), expected)
                latent, notices = self.sample_with_notices(loaded)
                self.assertTrue(torch.equal(latent, expected))
                self.assertEqual(notices, [])

    def test_compiling_in_place_passes(self) -> None:
        expected = self.sample(self.load(), cfg=2.0)
        forms: list[Node] = [
            lambda m: setattr(m.model.diffusion_model.double_blocks, "0", compiled(block(m))),
            lambda m: setattr(block(m), "forward", compiled(block(m).forward)),
            lambda m: setattr(m.model.diffusion_model, "img_in", compiled(m.model.diffusion_model.img_in)),
            lambda m: block(m).compile(backend="eager"),
            lambda m: m.model.diffusion_model.compile(backend="eager"),
        ]
        for i, node in enumerate(forms):
            with self.subTest(form=i):
                model = self.load()
                node(model)
                self.assert_ignored("torch.compile", model, expected)

    def test_options_of_the_process_are_reported(self) -> None:
        model = self.load()
        expected = self.sample(model, cfg=2.0)
        self.attention.optimized_attention = get_sage_func()
        self.addCleanup(setattr, torch.backends.cuda.matmul, "allow_fp16_accumulation", False)
        torch.backends.cuda.matmul.allow_fp16_accumulation = True
        self.assert_ignored("SageAttention, fp16 accumulation", model, expected)

    def test_other_formulas_are_refused(self) -> None:
        disguised = functools.wraps(attention_pytorch)(lambda q, k, v: -v)
        refused: list[tuple[str, Node]] = [
            ("attention override attention_override_sage", lambda m: set_override(m, wrap_attention(nag_forward))),
            ("attention override attention_override_sage", lambda m: set_scaling_override(m, get_sage_func())),
            ("attention override attention_pytorch", lambda m: m.set_model_optimized_attention(disguised)),
            (
                "replaced object diffusion_model.double_blocks.0.img_attn.forward",
                lambda m: patch_forward(m, nag_forward),
            ),
            (
                "replaced object diffusion_model.double_blocks.0",
                lambda m: m.add_object_patch("diffusion_model.double_blocks.0", compiled(torch.nn.Identity())),
            ),
            (
                "changed forward of double_blocks.0",
                lambda m: setattr(block(m), "forward", compiled(types.MethodType(nag_forward, block(m)))),
            ),
        ]
        for name, node in refused:
            with self.subTest(name), self.refused(name):
                model = self.load().clone()
                node(model)
                self.sample(model)
        self.assertEqual(self.server.forwards, [])


class LoaderCache(case.Connected):
    """ComfyUI keeps the loader's MODEL for as long as IS_CHANGED returns the same value."""

    def fingerprint(self, model: str = "there (deployment)") -> str:
        return nodes.LoadDiffusionModel.IS_CHANGED(model=model, dtype="default")

    def test_a_modified_model_is_loaded_again(self) -> None:
        modifications: list[tuple[str, Node]] = [
            ("changed forward", lambda m: setattr(block(m.clone()), "forward", id)),
            ("model patch", lambda m: m.model_options["transformer_options"].update(patches={"attn1_patch": [id]})),
        ]
        for name, node in modifications:
            with self.subTest(name):
                before, other = self.fingerprint(), self.fingerprint("tiny.safetensors")
                loaded = self.load()
                node(loaded)
                with self.refused(name):
                    self.sample(loaded)
                after = self.fingerprint()
                self.assertNotEqual(after, before)
                self.assertEqual(self.fingerprint("tiny.safetensors"), other)
                clean = self.load()
                self.sample(clean)
                self.assertEqual(self.fingerprint(), after)

    def test_a_node_that_fails_halfway_is_noticed_without_a_sampling(self) -> None:
        before, loaded = self.fingerprint(), self.load()
        block(loaded).heads = 3
        self.assertNotEqual(self.fingerprint(), before)

    def test_compile_marks_keep_the_model(self) -> None:
        before, loaded = self.fingerprint(), self.load()
        compile_with_wrapper(loaded.clone(), block(loaded))
        self.assertEqual(self.fingerprint(), before)


class EverySecondStep:
    """A step cache with EasyCache's protocol: the first condition decides for all."""

    def __init__(self, model: Any) -> None:
        self.first: object = None
        self.steps = 0
        self.skip = False
        self.outputs: dict[tuple[object, ...], torch.Tensor] = {}
        model.add_wrapper_with_key(WrappersMP.CALC_COND_BATCH, "easycache", self.begin_step)
        model.add_wrapper_with_key(WrappersMP.DIFFUSION_MODEL, "easycache", self.forward)

    def __deepcopy__(self, memo: object) -> EverySecondStep:
        return self

    def begin_step(self, executor: Any, *args: Any) -> Any:
        self.skip = False
        self.steps += 1
        return executor(*args)

    def forward(self, executor: Any, *args: Any, **kwargs: Any) -> torch.Tensor:
        uuids = tuple(args[-1]["uuids"])
        self.first = self.first or uuids[0]
        if self.first in uuids:
            self.skip = self.steps % 2 == 0
        if not self.skip:
            self.outputs[uuids] = executor(*args, **kwargs)
        return self.outputs[uuids]


class EasyCache(case.Connected):
    def sample_with_cache(self, negative_tokens: int, **options: Any) -> tuple[torch.Tensor, list[float]]:
        """Returns the latent, and the timestep of each forward that reached the cluster."""
        model = self.load().clone()
        model.model_options.update(options)
        EverySecondStep(model)
        self.server.forwards.clear()
        latent = self.sample(model, cfg=2.0, negative=server.condition(negative_tokens, seed=2), steps=4)
        return latent, [float(tensors["timestep"]) for _, tensors in self.server.forwards]

    def test_skipped_steps_do_not_reach_the_cluster(self) -> None:
        for tokens in (6, 9):
            with self.subTest(negative_tokens=tokens):
                latent, timesteps = self.sample_with_cache(tokens)
                self.assertEqual(timesteps, [1.0, 1.0, 0.5, 0.5])
                in_turn, _ = self.sample_with_cache(tokens, model_function_wrapper=lambda apply, args: apply(*args))
                self.assertTrue(torch.equal(latent, in_turn))

    def test_texts_of_different_lengths_stay_in_flight_together(self) -> None:
        def wait_for_both(handler: Any, metadata: Any) -> bool:
            both.wait()
            self.server.fault = None
            handler.fail(429, "busy", "send it again")
            return True

        both = threading.Barrier(2, timeout=60)
        self.server.fault = wait_for_both
        self.sample_with_cache(9)
        self.assertFalse(both.broken)

    def test_a_model_class_without_wrappers_skips_nothing(self) -> None:
        with mock.patch.object(model_base.DiffusionModel, "forward", model_base.Part.forward):
            self.assertEqual(len(self.sample_with_cache(6)[1]), 8)
