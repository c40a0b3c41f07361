# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Which steps ComfyUI may share with a partner, and how it divides them."""

import types
import unittest
from unittest import mock

import torch

from comfyui.executor.shared_rows import Part, SharedRows, divide_step
from comfyui.scheduler.placement.division import Partner, Team
from comfyui.shared_forward import steps

ALL = slice(None)


class CONDRegular:
    def __init__(self, value):
        self.cond = value


class CONDConstant(CONDRegular):
    pass


class CONDCrossAttn(CONDRegular):
    def can_concat(self, other):
        return max(self.cond.shape[1], other.cond.shape[1]) <= 4 * min(self.cond.shape[1], other.cond.shape[1])


def make_condition(rows=1, **fields):
    return [{"model_conds": {"c_crossattn": CONDRegular(torch.zeros(rows, 3))}, **fields}]


def make_guider(options=(), conditions=(), model=None, **attributes):
    patcher = types.SimpleNamespace(
        model_options={"transformer_options": {}, **dict(options)}, model=model, **attributes
    )
    return types.SimpleNamespace(model_patcher=patcher, original_conds={"positive": [dict(conditions)]})


def make_function(file):
    return types.FunctionType(make_function.__code__.replace(co_filename=file), {})


class Division(unittest.TestCase):
    def test_one_guided_image_is_divided_by_its_conditions(self):
        self.assertEqual(
            divide_step(None, [make_condition(), make_condition()], 1, 50), (Part([0], ALL), Part([1], ALL))
        )

    def test_a_step_without_guidance_has_one_row(self):
        self.assertIsNone(divide_step(None, [make_condition(), None], 1, 50))

    def test_a_slower_gpu_gets_fewer_images(self):
        conds = [make_condition(), make_condition()]
        self.assertEqual(divide_step(None, conds, 4, 28), (Part([0, 1], slice(0, 3)), Part([0, 1], slice(3, None))))
        self.assertIsNone(divide_step(None, conds, 1, 28))

    def test_a_batch_stays_whole_if_its_images_have_their_own_inputs_or_are_frames(self):
        hints = types.SimpleNamespace(cond_hint_original=torch.zeros(4, 3))
        frames = [{"model_conds": {"num_video_frames": CONDConstant(4)}}]
        for condition in (
            make_condition(4),
            make_condition(mask=torch.zeros(4, 2)),
            make_condition(control=hints),
            frames,
        ):
            self.assertIsNone(divide_step(None, [condition, None], 4, 50))
            self.assertEqual(divide_step(None, [condition, make_condition()], 4, 50), (Part([0], ALL), Part([1], ALL)))

    def test_texts_that_comfyui_pads_stay_together_except_in_a_unet(self):
        unet = types.SimpleNamespace(diffusion_model=type("UNetModel", (), {})())
        for model, length, images, parts in (
            (None, 154, 1, None),
            (None, 154, 2, (Part([0, 1], slice(0, 1)), Part([0, 1], slice(1, None)))),
            (None, 77, 1, (Part([0], ALL), Part([1], ALL))),
            (None, 770, 1, (Part([0], ALL), Part([1], ALL))),  # ComfyUI makes two calls too.
            (unet, 154, 1, (Part([0], ALL), Part([1], ALL))),
        ):
            conds = [[{"model_conds": {"text": CONDCrossAttn(torch.zeros(1, each, 3))}}] for each in (77, length)]
            self.assertEqual(divide_step(model, conds, images, 50), parts, (length, images))

    def test_a_hint_for_each_condition_keeps_the_step_whole(self):
        condition = make_condition(control=types.SimpleNamespace(cond_hint_original=torch.zeros(2, 3)))
        self.assertIsNone(divide_step(None, [condition, condition], 1, 50))


class Calls(unittest.TestCase):
    """The partner has only the model, the conditions and the options with which the sampling has begun."""

    def is_shared(self, **changes):
        conds = {"positive": make_condition(), "negative": make_condition()}
        options = {"transformer_options": {}}
        team = Team((Partner("attic", "attic", 50, is_equal=True),))
        sampling = SharedRows(mock.Mock(), None, None, "sampler", team)
        sampling._guider = guider = types.SimpleNamespace(conds=conds, inner_model=object())
        sampling._options = steps.identify_options(options)
        call = {
            "model": guider.inner_model,
            "conds": list(conds.values()),
            "x_in": torch.zeros(1, 3),
            "timestep": torch.ones(1),
            "model_options": options,
        }
        with mock.patch.object(sampling, "_compute") as compute:
            sampling._compute_step(mock.Mock(), **{**call, **changes})
        return compute.called

    def test_a_call_that_the_sampler_has_changed_stays_in_comfyui(self):
        self.assertTrue(self.is_shared())
        changes = {
            "model": object(),
            "conds": [make_condition(), make_condition()],
            "timestep": torch.ones(1, 3),
            "model_options": {"transformer_options": {"patches_replace": {"attn1": {0: print}}}},
        }
        for name, value in changes.items():
            self.assertFalse(self.is_shared(**{name: value}), name)


class Patches(unittest.TestCase):
    def test_code_inside_the_model_call_is_named(self):
        patch = make_function("/ComfyUI/comfy_extras/nodes_sag.py")
        sag = "a patch from ComfyUI's nodes_sag.py"
        of_pack = make_function("C:\\ComfyUI\\custom_nodes\\TeaCache\\source\\nodes.py")
        for guider, name in (
            (
                make_guider({"transformer_options": {"threshold": 0.4}, "model_function_wrapper": of_pack}),
                "from TeaCache",
            ),
            (make_guider({"context_handler": object()}), "the model's context_handler"),
            (make_guider({"sampler_calc_cond_batch_function": patch}), sag),
            (make_guider({"transformer_options": {"patches_replace": {"attn1": {0: patch}}}}), sag),
            (make_guider({"transformer_options": {"patches": {"output_block_patch": [patch]}}}), sag),
            (make_guider(wrappers={"diffusion_model": {"easycache": [patch]}}), sag),
            (make_guider(injections={"motion": [object()]}), "injections motion"),
            (make_guider(object_patches={"diffusion_model.forward": patch}), sag),
            (make_guider(model=type("Hunyuan3Dv2_1", (), {})()), "Hunyuan3Dv2_1"),
            (make_guider(conditions={"hooks": patch}), "hooks"),
        ):
            self.assertIn(name, steps.find_obstacle(guider))

    def test_freeu_kernels_schedules_and_code_around_the_call_are_accepted(self):
        patch = make_function("nodes_freelunch.py")
        inner = {"patches": {"output_block_patch": [patch]}, "optimized_attention_override": patch}
        options = {
            "transformer_options": inner,
            "sampler_post_cfg_function": [patch],
            "disable_cfg1_optimization": True,
        }
        own = {"calc_cond_batch": {"distorch_check": [patch]}, "predict_noise": {None: [patch]}}
        self.assertEqual(
            steps.find_obstacle(make_guider(options, object_patches={"model_sampling": patch}, wrappers=own)), ""
        )

    def test_only_an_option_that_the_model_call_sees_changes_a_call(self):
        options = {"transformer_options": {"sample_sigmas": torch.ones(2)}}
        perturbed = {
            "transformer_options": {**options["transformer_options"], "patches_replace": {"attn1": {0: print}}}
        }
        described = [
            steps.identify_options(each)
            for each in (options, {**options, "sampler_post_cfg_function": [print]}, perturbed)
        ]
        self.assertEqual([each == described[0] for each in described], [True, True, False])
