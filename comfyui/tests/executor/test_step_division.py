# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Which steps ComfyUI may share with a partner, and how it divides them."""

import itertools
import os
import pathlib
import tempfile
import types
import unittest
from unittest import mock

import nodes
import torch

from comfyui.comfy_internals.host import speed
from comfyui.executor import shared_node, shared_steps, shared_tokens
from comfyui.executor.partner_link import PartnerLink, Unusable
from comfyui.executor.patched_rows import Patch, PatchedRows
from comfyui.executor.shared_rows import SharedRows
from comfyui.executor.shared_steps import Part, divide_step, join_parts
from comfyui.executor.shared_tokens import SharedTokens
from comfyui.scheduler import events
from comfyui.scheduler.placement.division import Partner, Team
from comfyui.shared_forward import models, patches, row_proofs, state
from comfyui.workers.planning import sources
from comfyui.workers.protocol import payload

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


def list_suspects(options=(), **attributes):
    return patches.list_suspects(types.SimpleNamespace(**attributes), {"transformer_options": {}, **dict(options)})


def make_function(file):
    return types.FunctionType(make_function.__code__.replace(co_filename=file), {})


def make_sage_override():
    """Returns the patch of KJNodes' SageAttention node."""
    kernel = make_function("nodes.py")
    kernel.__qualname__ = "get_sage_func.<locals>.attention_sage"
    return speed.make_overrides(kernel)[1]


class Division(unittest.TestCase):
    def test_one_guided_image_is_divided_by_its_conditions(self):
        self.assertEqual(
            divide_step(None, [make_condition(), make_condition()], 1, 50), (Part([0], ALL), Part([1], ALL))
        )

    def test_a_patched_batch_is_divided_only_by_its_conditions(self):
        conds = [make_condition(), make_condition()]
        self.assertEqual(divide_step(None, conds, 2, 50, PatchedRows.DIVIDES_BATCH), (Part([0], ALL), Part([1], ALL)))
        self.assertIsNone(divide_step(None, [conds[0], None], 2, 50, PatchedRows.DIVIDES_BATCH))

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

    def is_shared(self, change=lambda conds: None, **changes):
        conds = {"positive": make_condition(), "negative": make_condition()}
        options = {"transformer_options": {}}
        sampling = SharedRows(mock.Mock())
        sampling._guider = guider = types.SimpleNamespace(conds=conds, inner_model=object())
        sampling._options = patches.identify_options(options)
        sampling._conditions = shared_steps._identify_conditions(conds)
        change(conds)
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

    def test_a_condition_that_a_guidance_function_has_changed_stays_in_comfyui(self):
        def replace_text(conds):
            conds["positive"][0]["model_conds"]["c_crossattn"].cond = torch.ones(1, 3)

        self.assertFalse(self.is_shared(replace_text))
        self.assertFalse(self.is_shared(lambda conds: conds["negative"][0].update(strength=0.5)))


class Sizes(unittest.TestCase):
    def test_a_packs_tile_of_256_pixels_stays_whole_unless_four_make_a_batch(self):
        shared = mock.Mock(_is_own=False, _name="the upscaler", team=mock.Mock(divides_tokens=False))
        model = types.SimpleNamespace(latent_format=object())
        for images, side in ((1, 512), (4, 256)):
            shared_node.SharedNode._check_size(shared, model, torch.zeros(images, 4, side // 8, side // 8))
        with self.assertRaisesRegex(shared_node.StaysWhole, "the upscaler samples fewer than 512 × 512 pixels"):
            shared_node.SharedNode._check_size(shared, model, torch.zeros(1, 4, 32, 32))


class Patches(unittest.TestCase):
    def test_code_inside_the_model_call_is_named_and_only_some_of_it_can_be_compared(self):
        patch = make_function("/ComfyUI/comfy_extras/nodes_sag.py")
        sag = "a patch from ComfyUI's nodes_sag.py"
        of_pack = make_function("C:\\ComfyUI\\custom_nodes\\TeaCache\\source\\nodes.py")
        options = {"transformer_options": {"threshold": 0.4}, "model_function_wrapper": of_pack}
        for found, name, is_comparable in (
            (list_suspects(options), "from TeaCache", True),
            (list_suspects({"sampler_post_cfg_function": [of_pack]}), "from TeaCache", True),
            (list_suspects({"transformer_options": {"patches_replace": {"attn1": {0: patch}}}}), sag, True),
            (list_suspects({"transformer_options": {"patches": {"output_block_patch": [patch]}}}), sag, True),
            (list_suspects(wrappers={"diffusion_model": {"easycache": [patch]}}), sag, True),
            (list_suspects(object_patches={"diffusion_model.forward": patch}), sag, True),
            (list_suspects({"context_handler": object()}), "the model's context_handler", False),
            (list_suspects({"sampler_calc_cond_batch_function": patch}), sag, False),
            (list_suspects(wrappers={"outer_sample": {"easycache": [patch]}}), sag, False),
            (list_suspects({"transformer_options": {"wrappers": {"calc_cond_batch": {"a": [patch]}}}}), sag, False),
            (list_suspects(wrappers={"apply_model": {"torch.compile": [patch]}}), sag, False),
            (list_suspects(injections={"motion": [object()]}), "injections motion", False),
        ):
            self.assertIn(name, patches.describe(found))
            self.assertEqual(all(patches.is_comparable(*item) for item in found.items()), is_comparable, found)

    def test_a_model_that_swaps_its_rows_is_named(self):
        model = type("Derived", (type("Hunyuan3Dv2_1", (), {}),), {})()
        self.assertEqual(patches.find_batch_dependent_class(model), "Hunyuan3Dv2_1")

    def test_freeu_kernels_schedules_and_code_around_the_call_are_accepted(self):
        patch = make_function(nodes.__file__.replace("nodes.py", "nodes_freelunch.py"))
        inner = {"patches": {"output_block_patch": [patch]}, "optimized_attention_override": patch}
        options = {
            "transformer_options": inner,
            "sampler_post_cfg_function": [patch],
            "disable_cfg1_optimization": True,
            "denoise_mask_function": make_function("/ComfyUI/custom_nodes/Detailer/nodes.py"),
        }
        own = {"calc_cond_batch": {"distorch_check": [patch]}, "predict_noise": {None: [patch]}}
        self.assertEqual(list_suspects(options, object_patches={"model_sampling": patch}, wrappers=own), {})

    def test_only_an_option_that_the_model_call_sees_changes_a_call(self):
        options = {"transformer_options": {"sample_sigmas": torch.ones(2)}}
        perturbed = {
            "transformer_options": {**options["transformer_options"], "patches_replace": {"attn1": {0: print}}}
        }
        described = [
            patches.identify_options(each)
            for each in (options, {**options, "sampler_post_cfg_function": [print]}, perturbed)
        ]
        self.assertEqual([each == described[0] for each in described], [True, True, False])


class Waits(unittest.TestCase):
    """The partner has not joined."""

    def compute(self, make_sampling):
        """Returns the partner's link, and the number of ComfyUI's calls of the model in one step."""
        link = mock.Mock(partner=mock.Mock(percent=50))
        link.join.return_value = False
        sampling = make_sampling(mock.Mock(links=[link], has_left=False))
        sampling._guider = mock.Mock(model_patcher=types.SimpleNamespace(model=None))  # Its modules cannot be read.
        x = torch.zeros(1, 3)
        executor = mock.Mock(return_value=[x, x])
        conds = [make_condition(), make_condition()]
        sampling._compute(shared_steps.Step(executor, None, conds, x, torch.ones(1), {}, ["a", "b"]))
        return link, executor.call_count

    def test_a_packs_node_computes_whole_steps_without_its_partner(self):
        self.assertEqual(self.compute(lambda partners: SharedRows(partners, keeps_rounding=False))[1], 1)

    def test_a_trial_survives_a_patch_that_cannot_be_described(self):
        with mock.patch.object(state, "row_proofs", row_proofs.RowProofs(), create=True):
            link, count = self.compute(lambda partners: PatchedRows(Patch("n", "o", "v", True), partners))
            self.assertIn("n may need all parts", state.row_proofs.explain_refusal("o"))
        self.assertEqual((count, link.mock_calls), (1, []))


class Verdicts(unittest.TestCase):
    """The partner has tried both steps of a sampling after an earlier prompt."""

    def setUp(self):
        self.proofs = self.enterContext(mock.patch.object(state, "row_proofs", row_proofs.RowProofs(), create=True))
        self.link = mock.Mock(**{"list_read_variables.return_value": {}})
        self.sampling = PatchedRows(Patch("n", "o", "v", True), mock.Mock(links=[self.link], has_left=False))
        self.proof = self.sampling._proof = row_proofs.RowProof(required=frozenset("ab"))
        self.bodies = (bytes(size) for size in itertools.count())

    def read(self, names, verdicts, equal_variables=()):
        tried = (row_proofs.TriedStep(name, equal_variables or {}) for name in names)
        self.proof.unread.extend(row_proofs.UnreadVerdict(step, False, next(self.bodies)) for step in tried)
        self.link.read_verdict.side_effect = verdicts
        self.sampling._try(self.sampling._read_verdicts)

    def test_an_unusable_verdict_leaves_none_for_the_next_run(self):
        self.read("ab", Unusable("it has another variable"))
        self.assertEqual((list(self.proof.unread), self.proof.passed), ([], set()))

    def test_a_late_verdict_counts_only_with_variables_that_were_equal_in_its_own_sampling(self):
        self.link.list_read_variables.side_effect = [{"comfy.cli_args:args.cpu": "True"}, *2 * [{"a/b:MIXES": "1"}]]
        self.read("ab", [True, True])
        self.assertEqual(self.proof.passed, {"a"})
        self.read("b", [True], self.sampling._equal_variables)
        self.assertTrue(self.proof.is_complete)

    def test_equal_verdicts_are_compared_once(self):
        self.bodies = itertools.repeat(b"verdict")
        self.read("ab", [True])
        self.assertTrue(self.proof.is_complete)

    def test_a_step_that_has_failed_does_not_pass_a_second_trial(self):
        self.read("abb", [True, False, True])
        self.assertIn("gives another result", self.sampling.refusal)
        self.assertFalse(self.proof.is_complete)

    def test_a_proof_that_a_cancelled_sampling_has_completed_is_stored(self):
        def cancel(*_):
            self.read("ab", [True, True])
            raise InterruptedError

        with mock.patch.object(SharedRows, "_sample", cancel), mock.patch.object(self.proofs, "save") as save:
            self.assertRaises(InterruptedError, self.sampling._sample, None)
        save.assert_called_once()

    def test_a_cancelled_node_reports_its_patch_and_keeps_no_job(self):
        item = mock.Mock(prompt={"sampler": {"class_type": "KSampler", "inputs": {}}})
        dispatcher = mock.Mock()
        node = shared_node.SharedNode(dispatcher, mock.Mock(), item, "sampler", Team((Partner("g", "g", 50, True),)))
        with self.assertRaises(InterruptedError), node.running([[]], is_own=True):
            node._conclude(self.sampling)
            raise InterruptedError
        self.assertEqual(dispatcher.post.call_args.args[0].trial, events.PatchTrial("n"))

    def test_unread_verdicts_take_limited_memory(self):
        self.proof.collect("a", True, bytes(row_proofs.MAX_VERDICT_BYTES + 1))
        self.assertEqual(self.proof.unread[0].body, b"")
        tried = []
        for number in range(row_proofs.MAX_UNREAD_PROOFS + 1):
            tried.append(self.proofs.use(f"weight {number}"))
            tried[-1].collect("a", False, b"verdict")
            self.proofs.use(f"face {number}")
        self.assertEqual([len(each.unread) for each in tried], [0] + [1] * row_proofs.MAX_UNREAD_PROOFS)

    def test_the_runtime_of_an_earlier_partner_leaves_the_present_one_equal(self):
        link = PartnerLink(mock.Mock(), mock.Mock(), "sampler", mock.Mock(), Partner("gpu", "gpu", 50, True))
        link._identity = {}
        verdict = {"identity": {}, "runtime": "of another PC", "observed": {"variables": {}}, "agrees": True}
        self.enterContext(mock.patch.object(link, "_compare_observed"))
        for name in ("find_other_model", "find_other_code"):
            self.enterContext(mock.patch.object(models, name, return_value=""))
        self.assertTrue(link.read_verdict(row_proofs.UnreadVerdict("a", True, payload.encode(verdict, "a verdict"))))
        self.assertTrue(link.partner.is_equal)


class Tokens(unittest.TestCase):
    def setUp(self):
        self.sampling = SharedTokens(None, mock.Mock(links=[]))
        self.sampling._dispatcher.checks.explain_wrong_division.return_value = ""

    def make_pairs(self):
        team = Team((Partner("", "", 25, True),) * 3)
        return SharedTokens(None, mock.Mock(planned_team=team, links=[mock.Mock() for _ in range(3)]))

    def test_the_second_pair_counts_in_the_saving_and_its_late_member_in_the_waits(self):
        self.enterContext(mock.patch.object(state, "checked_combinations", {}, create=True))
        sampling = self.make_pairs()
        groups = [mock.Mock(members=members) for members in sampling._team.list_groups()]
        check = mock.Mock(whole_seconds=10.0)
        tasks = [mock.Mock(group=group, check=check, value_count=8) for group in groups]
        sampling._forecast_whole_step(tasks)
        sampling.is_divided = True
        self.assertEqual((sampling._weigh(), len(state.checked_combinations)), ((15.0, 0.0), 2))
        groups[1].progress.count_signals.return_value = [6, 5]
        for link in sampling._links[1:]:
            link.has_answered.side_effect = lambda *seconds: sampling._links[2].confirm_wait.called
            link.receive_answer.return_value = {"refusal": "", "is_too_slow": False}
        with mock.patch.object(shared_tokens, "time", mock.Mock(perf_counter=itertools.count(0, 3).__next__)):
            sampling._await_answers(groups[1])
        sampling._links[2].confirm_wait.assert_called_once_with(15.0, 3.0)
        self.assertEqual(sampling._list_waits(), [0, 0, 0, 3])

    def test_pairs_divide_a_batch_by_images_or_by_conditions_with_equally_many_forwards(self):
        def scale(model, conds, x, timestep, options):
            return [(index + 1) * x * bool(listed) for index, listed in enumerate(conds)]

        sampling = self.make_pairs()
        x = torch.arange(6.0).view(2, 3)
        masked = make_condition(mask=torch.zeros(2, 3))
        for conds, expected in (
            ([make_condition(), None], [(range(2), Part([0], slice(0, 1))), (range(2, 4), Part([0], slice(1, None)))]),
            ([masked, make_condition()], [(range(2), Part([0], ALL)), (range(2, 4), Part([1], ALL))]),
            ([masked, None], [(range(4), Part([0], ALL))]),
            ([masked, make_condition(timestep_end=2.0)], [(range(4), Part([0, 1], ALL))]),
            ([2 * masked, make_condition()], [(range(4), Part([0, 1], ALL))]),
        ):
            step = shared_steps.Step(scale, None, conds, x, torch.ones(2), {}, ["a", "b"])
            self.assertEqual(sampling._assign_rows(step), expected)
            parts = [part for _, part in expected]
            torch.testing.assert_close(join_parts(step, parts, [part.compute(step) for part in parts]), step.compute())

    def find_obstacle(self, options=(), **attributes):
        model = torch.nn.ModuleDict({"blocks": torch.nn.ModuleList([torch.nn.Identity()])})
        vars(model.blocks[0]).update(attributes)
        guider = mock.Mock(model_options={"transformer_options": dict(options)})
        guider.model_patcher.model.diffusion_model = model
        return self.sampling.find_obstacle(guider).removeprefix("its forwards cannot be divided by tokens: ")

    def test_an_obstacle_in_the_model_becomes_one_clause(self):
        self.assertEqual(self.find_obstacle(), "")
        self.assertEqual(self.find_obstacle(quant_format="nvfp4"), "an NVFP4 layer takes its scale from all tokens")
        self.assertEqual(self.find_obstacle(**{speed.COMPILED_CALL: print}), "it is compiled")

    def test_only_a_known_dense_attention_kernel_is_divided(self):
        def sparse_after_the_first_step(kernel, *args):
            return kernel(*args)

        self.assertEqual(self.find_obstacle({speed.OVERRIDE: make_sage_override()}), "")
        obstacle = self.find_obstacle({speed.OVERRIDE: sparse_after_the_first_step})
        self.assertRegex(obstacle, r"a patch from .*test_step_division.py .* may be sparse")

    def test_a_controlnet_a_kernel_and_a_size_need_another_block_check_but_a_text_does_not(self):
        def describe(condition, side=8, **options):
            model = mock.Mock(manual_cast_dtype=None, get_dtype=lambda: torch.float32)
            x = torch.zeros(1, side)
            step = shared_steps.Step(None, model, [condition], x, x, {"transformer_options": options}, [])
            return self.sampling._describe_combination(step)

        plain = describe(make_condition())
        self.assertEqual(describe(make_condition(rows=2)), plain)
        self.assertNotEqual(describe(make_condition(control=object())), plain)
        self.assertNotEqual(describe(make_condition(), side=16), plain)
        self.assertNotEqual(describe(make_condition(), **{speed.OVERRIDE: make_sage_override()}), plain)


class FaintMixing(unittest.TestCase):
    """The two conditions differ by a hundredth of the model's change, so each error is below the limit of agree."""

    def setUp(self):
        draws = torch.randn(6, 1, 4, 32, 32, generator=torch.Generator().manual_seed(1))
        self.positive, self.difference, self.noises = draws[0], 0.01 * draws[1], draws[2:]

    def agree(self, whole, parts):
        return row_proofs.judge_step(torch.zeros_like(self.positive), whole, dict(enumerate(parts)), torch.float16)

    def test_a_patch_that_changes_the_guidance_by_a_third_fails_its_trial(self):
        for share in (-1 / 3, 1 / 3):
            whole = [self.positive, self.positive + (1 + share) * self.difference]
            parts = [self.positive, self.positive + self.difference + 0.001 * self.noises[0]]
            self.assertFalse(self.agree(whole, parts), share)

    def test_rounding_passes_even_if_the_conditions_differ_only_by_it(self):
        for difference in (self.difference, 0):
            exact = [self.positive, self.positive + difference]
            whole = [each + 0.005 * noise for each, noise in zip(exact, self.noises)]
            for rounding in (0, 0.005):
                parts = [each + rounding * noise for each, noise in zip(exact, self.noises[2:])]
                self.assertTrue(self.agree(whole, parts), rounding)


class CodeOfAProof(unittest.TestCase):
    """A stored proof has this digest in its key. The scenes of queues cover that key with an updated pack."""

    def setUp(self):
        root = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch.object(sources, "find_root", return_value=root))
        self.addCleanup(self.forget_digests)
        self.file = pathlib.Path(root, "comfy_extras", "nodes_patch.py")
        self.file.parent.mkdir()

    def forget_digests(self):
        sources.read_comfyui.cache_clear()
        sources.digest_code.cache_clear()

    def digest(self, text, start_time):
        """Returns the digest in a ComfyUI that has started at a time. Its file was written at time 1000."""
        self.file.write_text(text, encoding="utf-8")
        os.utime(self.file, (1000, 1000))
        self.forget_digests()
        with mock.patch.object(sources, "START_TIME", start_time):
            return sources.digest_code(frozenset())

    def test_it_outlasts_a_restart_but_no_change_of_comfyuis_source(self):
        first = self.digest("mixes = False", 2000)
        self.assertEqual(self.digest("mixes = False", 3000), first)
        self.assertNotEqual(self.digest("mixes = True", 3000), first)

    def test_after_an_update_of_a_running_comfyui_it_holds_only_in_that_process(self):
        digests = [self.digest("mixes = True", start_time) for start_time in (500, 600, 2000)]
        self.assertEqual(len(set(map(tuple, digests))), 3)


class Proofs(unittest.TestCase):
    def test_a_late_step_and_each_image_count_by_the_change_that_the_model_makes(self):
        x = torch.full((64, 4), 100.0)
        whole = x + 1
        for error, dtype, agrees in ((0.005, torch.float16, True), (0.005, torch.float32, False), (0.02, None, False)):
            part = whole.clone()
            part[-1] += error
            self.assertEqual(row_proofs.agree(x, whole, part, dtype), agrees, (error, dtype))
        self.assertFalse(row_proofs.agree(x, whole, whole * torch.nan, None))

    def test_a_small_area_counts_in_an_image_a_video_and_a_packed_latent(self):
        for shape in ((2, 4, 64, 64), (2, 4, 3, 64, 64), (2, 1, 4096)):
            x = torch.zeros(shape)
            part = x + 1.005
            self.assertTrue(row_proofs.agree(x, x + 1, part, torch.float16), shape)
            (part[1, ..., :8, :8] if len(shape) > 3 else part[1, :, :64]).add_(0.05)
            self.assertFalse(row_proofs.agree(x, x + 1, part, torch.float16), shape)

    def test_only_complete_proofs_outlast_a_restart(self):
        self.addCleanup(os.remove, row_proofs.FILE.path)
        os.makedirs(os.path.dirname(row_proofs.FILE.path), exist_ok=True)
        earlier = row_proofs.RowProofs()
        for key, passed in (("complete", {"a", "b"}), ("begun", {"a"})):
            vars(earlier.use(key)).update(passed=passed, required=frozenset("ab"), variables={"mode": "1"})
        earlier.save()
        later = row_proofs.RowProofs()
        self.assertEqual((later.use("complete"), later.use("begun")), (earlier.use("complete"), row_proofs.RowProof()))

    def test_another_value_of_a_variable_ends_a_proof(self):
        proof = row_proofs.RowProof({1}, frozenset({1}))
        for read, is_complete in (({"mode": "a"}, True), ({}, True), ({"mode": "a"}, True), ({"mode": "b"}, False)):
            proof.note_variables(read)
            self.assertEqual(proof.is_complete, is_complete, read)

    def test_a_proof_needs_all_steps_of_a_sampling_that_has_ended(self):
        proof = row_proofs.RowProof(passed={1, 2})
        self.assertFalse(proof.is_complete)
        proof.required = frozenset({1, 2, 3})
        self.assertFalse(proof.is_complete)
        proof.passed.add(3)
        self.assertTrue(proof.is_complete)
