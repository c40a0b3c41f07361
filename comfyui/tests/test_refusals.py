# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later


import copy
import gc
import weakref
from unittest import mock

import torch

import case
import server
from comfy import model_sampling, multigpu
from comfy.hooks import Hook, HookGroup
from comfy.patcher_extension import WrappersMP


class Control:
    pass


class Change:
    """An injection that replaces a layer's forward, or does what it is told."""

    def __init__(self, inject=lambda m: setattr(m.model.diffusion_model.img_in, "forward", id)):
        self.inject = inject

    def eject(self, patcher):
        vars(patcher.model.diffusion_model.img_in).pop("forward", None)


class AtTheNode(case.Connected):
    """Refused where a node asks for it, long before sampling."""

    def test_by_name(self):
        for name, call in (
            ("cannot merge, save or train", lambda m: m.add_patches({}, 0.5, 0.5)),
            ("cannot merge, save or train", lambda m: m.add_patches({"diffusion_model.img_in.bias": [(torch.ones(1), id)]})),
            ("cannot merge, save or train", lambda m: m.get_key_patches("diffusion_model.")),
            ("cannot merge, save or train", lambda m: m.model.state_dict_for_saving()),
            ("cannot merge, save or train", lambda m: m.state_dict_for_saving()),
            ("cannot merge, save or train", lambda m: m.patch_weight_to_device("diffusion_model.img_in.weight")),
            ("several GPUs or for training", lambda m: m.clone(force_deepcopy=True)),
            ("several GPUs or for training", lambda m: copy.deepcopy(m.model)),
            ("several GPUs or for training", lambda m: m.deepclone_multigpu(new_load_device="cuda:1")),
        ):
            with self.subTest(name), self.refused(name):
                call(self.load().clone())

    def test_cfg_split_copies_only_a_local_model(self):
        model, local = self.load(), mock.Mock()
        self.assertIs(multigpu.create_multigpu_deepclones(model, 2, reuse_loaded=True).model, model.model)
        multigpu.create_multigpu_deepclones(local, 2)
        local.deepclone_multigpu.assert_called_once()

    def test_fine(self):
        patcher = self.load().clone(disable_dynamic=True)
        patcher.add_object_patch("model_sampling", model_sampling.CONST())
        patcher.add_wrapper_with_key(WrappersMP.APPLY_MODEL, "context_windows", id)
        self.assertFalse(patcher.is_dynamic())


class BeforeSampling(case.Connected):
    """Refused before the first forward. This cluster has no file from which to record a graph."""

    def refuses(self, name, change, **conditions):
        patcher = self.load().clone()
        change(patcher)
        with self.subTest(name):
            with self.refused(name):
                self.sample(patcher, positive=server.condition(**conditions))
            self.assertEqual(self.server.forwards, [])

    def test_by_name(self):
        def options(m, key, value):
            m.model_options["transformer_options"][key] = value

        self.refuses("ControlNet .Control", lambda m: None, control=Control())
        self.refuses("hook Hook .transformer_options", lambda m: None, hooks=HookGroup(Hook({}, kind="transformer_options")))
        self.refuses("GLIGEN", lambda m: None, gligen=("position", object(), []))
        self.refuses("model patch attn2_patch", lambda m: options(m, "patches", {"attn2_patch": [1]}))
        self.refuses("replaced attn1 blocks", lambda m: options(m, "patches_replace", {"attn1": {("input", 1): 1}}))
        self.refuses("attention override", lambda m: options(m, "optimized_attention_override", 1))
        self.refuses("rope positions", lambda m: options(m, "rope_options", {"scale_x": 2.0, "shift_x": 0.0}))
        self.refuses("the option seamless_tiling", lambda m: options(m, "seamless_tiling", (True, False)))
        self.refuses("the option run_audio", lambda m: options(m, "run_audio", False))
        self.refuses("the option gates", lambda m: options(m, "gates", {"first": torch.ones(2)}))
        self.refuses("a wrapper of the type block", lambda m: m.add_wrapper("block", id))
        self.refuses("weight wrapper of w", lambda m: m.weight_wrapper_patches.update(w=[id]))
        replacing = HookGroup(Hook({"diffusion_model.img_in.weight": ("set", (torch.ones(2, 2),))}))
        self.refuses("a LoRA hook with the patch of img_in.weight", lambda m: None, hooks=replacing)
        self.refuses(
            "patched without add_patches", lambda m: m.patches.update(w=[(1, ("diff", (torch.zeros(1),)), 1, None, None)])
        )

    def test_changes_need_a_recorded_graph(self):
        for name, change in (
            ("model patch attn1_patch .ToMe, HyperTile", lambda m: m.set_model_attn1_patch(id)),
            ("model patch double_block", lambda m: m.set_model_patch(id, "double_block")),
            ("replaced attn1 blocks .PAG", lambda m: m.set_model_attn1_replace(id, "input", 3)),
            ("replaced dit blocks", lambda m: m.set_model_patch_replace(id, "dit", "double_block", 0)),
            ("wrapper teacache around", lambda m: m.add_wrapper_with_key(WrappersMP.DIFFUSION_MODEL, "teacache", id)),
            ("wrapper without a name", lambda m: m.add_wrapper(WrappersMP.DIFFUSION_MODEL, id)),
            ("weight wrapper of diffusion_model.w", lambda m: m.add_weight_wrapper("diffusion_model.w", id)),
            ("replaced object diffusion_model.img_in", lambda m: m.add_object_patch("diffusion_model.img_in", id)),
            ("ModelSampling of Stable Diffusion", lambda m: m.add_object_patch("model_sampling", model_sampling.EPS())),
            ("injection AnimateDiff", lambda m: m.set_injections("AnimateDiff", [Change()])),
            ("injection Outside", lambda m: m.set_injections("Outside", [Change(lambda m: None)])),
            ("attention override", lambda m: m.set_model_optimized_attention(id)),
        ):
            self.refuses(f"{name}.*no readable header.*use a local MODEL", change)

    def test_empty_options_mean_nothing(self):
        patcher = self.load().clone()
        patcher.model_options["transformer_options"].update(
            patches={},
            patches_replace={"dit": {}},
            callbacks={"on_pre_run": {}},
            rope_options={"scale_x": 1.0, "shift_x": 0.0},
            prefetch_dynamic_vbars=False,
            seamless_tiling=None,
            blocks={"double": []},
        )
        patcher.model_options["read_by_the_sampler"] = True
        self.sample(patcher, steps=1)


class InForward(case.Connected):
    """What turns up only when the model is called, as some guidance nodes do."""

    def test_by_name(self):
        patcher = self.load()
        self.sample(patcher, steps=1)
        model, x = patcher.model, torch.zeros(1, 16, 8, 8)
        good = {"context": torch.zeros(1, 3, server.TEXT), "y": torch.zeros(1, server.POOLED)}
        for name, options, more in (
            ("replaced dit blocks", {"patches_replace": {"dit": {("double_block", 1): 1}}}, {}),
            ("ControlNet", {}, {"control": {"input": [x]}}),
            ("wrapper w around the model", {"wrappers": {"diffusion_model": {"w": [id]}}}, {}),
            ("option unknown", {"unknown": 1}, {}),
            ("input clip_fea", {}, {"clip_fea": x}),
            ("input frame_rate", {}, {"frame_rate": 25}),
        ):
            with self.subTest(name), self.refused(name):
                model.diffusion_model(x, torch.ones(1), transformer_options=options, **good, **more)
        self.assertEqual(
            model.diffusion_model(
                x.to(torch.bfloat16),
                torch.ones(1),
                transformer_options={"sigmas": 1, "sample_sigmas": 1},
                **good,
            ).shape,
            x.shape,
        )


class Inside(case.Connected):
    """A node that looks into the diffusion model finds what a local one has; one that
    calls or changes it is told.
    """

    def test_answers(self):
        patcher = self.load()
        inner = patcher.model.diffusion_model
        self.assertEqual((inner.in_channels, inner.hidden_size, inner.patch_size), (64, server.HIDDEN, 2))
        self.assertEqual(inner.params.default_ref_method, "offset")
        self.assertEqual(inner.img_in.weight.shape, (server.HIDDEN, 64))
        self.assertIn("diffusion_model.double_blocks.0.img_attn.qkv", dict(patcher.model.named_modules()))
        self.assertFalse(hasattr(inner, "heatmap_head"))
        with self.assertRaisesRegex(AttributeError, "no attribute 'heatmap_head'"):
            inner.heatmap_head  # noqa: B018
        self.sample(patcher, steps=1)

    def test_weights(self):
        patcher = self.load()
        inner = patcher.model.diffusion_model
        stored = patcher.model.state_dict()["diffusion_model.img_in.weight"]
        for what in (inner.img_in.weight, stored):
            self.assertEqual((what.shape, what.dtype, what.device.type), ((server.HIDDEN, 64), torch.bfloat16, "cpu"))
            for read in (
                lambda w: w.cpu(),
                lambda w: w.half().to("cpu"),
                lambda w: w.float().norm().item(),
                lambda w: w + torch.ones(server.HIDDEN, 64),
            ):
                with self.refused("the weights of a distorch MODEL are on the cluster"):
                    read(what)

    def test_nothing_stays(self):
        """A MODEL goes with its last reference: ComfyUI takes one that lingers for a leak."""
        patcher = self.load()
        self.sample(patcher.clone(), steps=1)
        model = weakref.ref(patcher.model)
        gc.disable()
        self.addCleanup(gc.enable)
        patcher.model.current_patcher = None
        del patcher
        self.assertIsNone(model())

    def test_calls(self):
        inner = self.load().model.diffusion_model
        with self.refused("call of the model's submodule img_in"):
            inner.img_in(torch.zeros(1, 64))
        with self.refused("call that does not come from a sampler .this is a flux model"):
            inner((torch.zeros(1), torch.zeros(1)))
        with self.refused("call of the model's method forward_orig"):
            inner.forward_orig(torch.zeros(1, 64))

    def test_changes(self):
        def first(m):
            return m.model.diffusion_model.double_blocks[0].img_attn

        for name, change in (
            ("changed forward of double_blocks.0.img_attn", lambda m: setattr(first(m), "forward", id)),
            ("changed forward_hooks of double_blocks.0.img_attn", lambda m: first(m).register_forward_hook(id)),
            ("changed modules of double_blocks.0.img_attn", lambda m: setattr(first(m), "qkv", torch.nn.Identity())),
            ("changed heads of double_blocks.0.img_attn", lambda m: setattr(first(m), "heads", 3)),
            ("changed parameters of img_in", lambda m: delattr(m.model.diffusion_model.img_in, "bias")),
            ("changed forward_orig of the model", lambda m: setattr(m.model.diffusion_model, "forward_orig", id)),
        ):
            with self.subTest(name):
                patcher = self.load()
                with self.refused(name):
                    change(patcher)
                    self.sample(patcher, steps=1)
                self.assertEqual(self.server.forwards, [])
