# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Which nodes use a split model, and which prompt ComfyUI runs with the cluster's loaders."""

import copy
import unittest

from prompts import node, plan_of, prompt, refuse_guest, sampler, unchanged

from comfyui.executor import substitution
from comfyui.prompts import graph, moves
from comfyui.prompts.plan import Mode
from comfyui.scheduler.actions import Placement

# The agent cannot load these files.
LOCAL_CLIP = node("CLIPLoader", clip_name="large_t5.ckpt")
LOCAL_VAE = node("VAELoader", vae_name="ae.ckpt")


def plan(**changes):
    return plan_of(unchanged(**changes), Mode.SHARED)


def classes(nodes):
    return {name: value["class_type"] for name, value in nodes.items()}


def assert_only_outputs(test, found, reason):
    """Asserts that only a child on this PC takes a plan, and that it replaces no loader."""
    test.assertIn(reason, str(found.split))
    test.assertIn("may not run for another PC", refuse_guest(found))
    test.assertTrue(found.needs_worker and found.find_job().has_unknown_work)
    test.assertEqual({move.node for move in found.movable.values()}, {None})


def second_stage(**changes):
    return {
        "encode": node("VAEEncode", pixels=["decode", 0], vae=["vae", 0]),
        "second": sampler(latent_image=["encode", 0], seed=2),
        "save": node("Save", latent=["second", 0]),
        **changes,
    }


class Plans(unittest.TestCase):
    def test_cluster_encodes_samples_and_decodes(self):
        found = plan().split
        self.assertEqual((found.nodes, found.left_out), ({"model", "clip", "vae", "text", "sampler", "decode"}, None))

    def test_pipe_without_a_model_loads_none(self):
        found = plan(
            first=node("OtherContext"),
            second=node("OtherContext", pipe=["first", 0], model=["model", 0]),
            sampler=sampler(model=["second", 1]),
        ).split
        self.assertLessEqual({"model", "sampler", "decode"}, found.nodes)

    def test_local_models_stay_in_comfyui(self):
        found = plan(clip=LOCAL_CLIP, vae=LOCAL_VAE).split
        self.assertEqual(classes(found.replacements), {"model": moves.MODEL_LOADER})
        self.assertEqual(found.nodes & {"sampler", "decode"}, {"sampler"})

    def test_any_loader_of_loras_accepts_a_local_encoder(self):
        found = plan(
            clip=LOCAL_CLIP,
            lora=node("OtherStack", model=["model", 0], clip=["clip", 0]),
            text=node("CLIPTextEncode", clip=["lora", 1]),
            sampler=sampler(model=["lora", 0]),
        ).split
        self.assertEqual((found.nodes >= {"lora", "sampler"}, "clip" in found.moves), (True, False))

    def test_local_model_between_samplers_is_no_obstacle(self):
        found = plan(**second_stage(vae=node("VAELoader", vae_name="large.ckpt"))).split
        self.assertEqual((found.nodes >= {"sampler", "second"}, found.left_out), (True, None))

    def test_unknown_nodes_need_no_list(self):
        found = plan(
            words=node("OtherWildcards"),
            show=node("PreviewAny", source=["words", 0]),
            text=node("CLIPTextEncode", clip=["clip", 0], text=["show", 0]),
            pipe=node("OtherPipe", model=["model", 0], vae=["vae", 0]),
            detailer=node("OtherDetailer", image=["decode", 0], pipe=["pipe", 0]),
            save=node("Save", images=["detailer", 0]),
        )
        self.assertEqual((set(found.loaders), "detailer" in found.split.nodes), ({"sampler", "detailer"}, True))

    def test_pipe_with_a_seed_is_no_sampler(self):
        def plan_with(**settings):
            context = node("OtherContext", model=["model", 0], seed=["seed", 0], **settings)
            return plan_of(
                unchanged(seed=node("PrimitiveInt", value=1), context=context, sampler=sampler(model=["context", 1]))
            )

        self.assertEqual(("decode" in plan_with().split.nodes, list(plan_with().loaders)), (True, ["sampler"]))
        assert_only_outputs(self, plan_with(steps=4), "passes its model on")

    def test_api_node_never_runs_ahead(self):
        before = {"paid": node("Service"), "encode": node("VAEEncode", pixels=["paid", 0], vae=["vae", 0])}
        found = plan_of(unchanged(**before, sampler=sampler(latent_image=["encode", 0]))).find_job()
        self.assertEqual(str(found.inputs["paid"]), "node paid (Service) calls a web service")
        self.assertEqual(found.cut(lambda _: False, ["paid"]).targets, ["text"])
        between = plan_of(unchanged(**second_stage(paid=node("Service", image=["decode", 0]), encode=before["encode"])))
        job = between.find_job()
        self.assertEqual((job.samplers, str(job.left_out)), ({"sampler"}, "node paid (Service) calls a web service"))
        self.assertEqual((between.split.left_out, "second" in between.split.nodes), (job.left_out, False))
        self.assertNotIn("Service", [*classes(found.child_prompt).values(), *classes(job.child_prompt).values()])

    def test_node_that_builds_a_model_from_large_files_gets_comfyuis_model(self):
        patch = node("ApplyPatch", model=["model", 0], name="large.ckpt")
        found = plan(patch=patch, sampler=sampler(model=["patch", 0]))
        self.assertEqual(str(found.refusal), "node patch (ApplyPatch) loads a model in ComfyUI")

    def test_disabled_branch_is_not_in_the_job(self):
        nodes = unchanged(
            on=node("PrimitiveBoolean", value=False),
            enhancer=node("TextGenerate", clip=["clip", 0]),
            switch=node("ComfySwitchNode", switch=["on", 0], on_false="a lighthouse", on_true=["enhancer", 0]),
            text=node("CLIPTextEncode", clip=["clip", 0], text=["switch", 0]),
        )
        self.assertNotIn("enhancer", plan_of(nodes).find_job().child_prompt)

    def test_sampler_behind_an_unknown_switch_moves(self):
        found = plan_of(unchanged(switch=node("OtherSwitch", a=["decode", 0]), save=node("Save", images=["switch", 0])))
        self.assertEqual((found.find_job().targets, set(found.loaders)), (("switch",), {"sampler"}))
        self.assertLessEqual({"sampler", "decode"}, found.split.nodes)

    def test_local_diffusion_model_is_left_alone_without_the_switch(self):
        found = plan_of(unchanged(), Mode.EXPLICIT)
        self.assertEqual((found.is_empty, found.refusal), (True, None))

    def test_key_and_kind(self):
        usual, seed, steps = plan(), plan(sampler=sampler(seed=2)), plan(sampler=sampler(steps=8))
        self.assertEqual(len({usual.key, seed.key, steps.key}), 3)
        self.assertEqual(usual.key, plan(save=node("Save", images=["decode", 0], prefix="other")).key)
        self.assertEqual(usual.kind, seed.kind)
        self.assertNotEqual(usual.kind, steps.kind)
        self.assertNotEqual(usual.models, plan(model=node("UNETLoader", unet_name="wan.safetensors")).models)
        self.assertEqual(
            *(plan(seed=node("PrimitiveInt", value=v), sampler=sampler(seed=["seed", 0])).kind for v in (1, 2))
        )

    def test_weights_depend_on_the_controlnet_file_but_not_on_its_strength(self):
        def weights(file, strength):
            apply = node("ControlNetApply", control_net=["net", 0], strength=strength)
            return plan(net=node("ControlNetLoader", control_net_name=f"{file}.safetensors"), text=apply).weights

        self.assertEqual(weights("depth", 1.0), weights("depth", 0.5))
        self.assertNotIn(weights("depth", 1.0), (weights("canny", 1.0), plan().weights))


class Moves(unittest.TestCase):
    def move(self, loader):
        return moves.find_moves({"model": loader, "name": node("OtherWildcards")})["model"]

    def test_all_loaders_move_and_compare_their_files(self):
        nodes = plan_of(
            unchanged(model=node("UNETLoader", unet_name="flux\\large.safetensors", weight_dtype="default"))
        ).split.replacements
        self.assertEqual(classes(nodes), classes({name: prompt()[name] for name in nodes}))
        self.assertEqual(
            nodes["clip"]["inputs"], {"clip_name1": "large_t5.safetensors", "type": "flux", "compare_files": True}
        )
        self.assertEqual(
            [nodes["model"]["inputs"][k] for k in ("model", "instead_of")],
            ["flux/large.safetensors", "diffusion_models/flux\\large.safetensors"],
        )

    def test_settings_are_kept_or_named(self):
        found = self.move(
            node(
                "DiffusionModelLoaderKJ",
                model_name="a.gguf",
                weight_dtype="fp8_e5m2",
                compute_dtype="fp16",
                sage_attention="disabled",
            )
        )
        self.assertEqual(found.obstacle, "rounds a GGUF file for weight_dtype fp8_e5m2, which your other PCs cannot do")
        found = self.move(node("ROCmDiffusionLoader", unet_name="a.sft", weight_dtype="fp8_e5m2"))
        self.assertEqual((found.node["inputs"]["stored_as"], found.dropped), ("fp8_e5m2", ()))
        found = self.move(
            node("UNETLoaderDisTorch2MultiGPU", unet_name="a.sft", compute_device=["name", 0], virtual_vram_gb=4.0)
        )
        self.assertEqual((found.node["class_type"], found.dropped), (moves.MODEL_LOADER, ()))

    def test_pickled_controlnet_moves(self):
        self.assertEqual(
            self.move(node("ControlNetLoader", control_net_name="tile.pth")).node["class_type"],
            "DistorchLoadControlNet",
        )

    def test_loader_that_the_agent_cannot_replace_is_named(self):
        for file, text in (
            ("large.ckpt", "loads large.ckpt, which is no safetensors"),
            (["name", 0], "gets its input unet_name from another node"),
        ):
            found = plan_of(unchanged(model=node("UNETLoader", unet_name=file), name=node("OtherWildcards")))
            self.assertEqual(found.find_job().child_prompt["model"], node("UNETLoader", unet_name=file))
            self.assertEqual("name" in found.find_job().child_prompt, file != "large.ckpt")
            self.assertIn(f"node model (UNETLoader) {text}", str(found.split))
            self.assertIn("is a pickle file of over" if file == "large.ckpt" else text, refuse_guest(found))

    def test_agent_keeps_a_workflow_in_which_only_the_vae_stays(self):
        found = plan_of(unchanged(vae=node("VAELoader", vae_name="ae.pt")))
        self.assertEqual(found.split.nodes & {"sampler", "decode"}, {"sampler"})

    def test_workflow_with_our_diffusion_loader_keeps_its_other_loaders_and_gets_no_job(self):
        found = plan_of(prompt(clip=LOCAL_CLIP))
        self.assertEqual((found.mode, found.movable, found.can_move, found.refusal), (Mode.EXPLICIT, {}, False, None))

    def test_other_pc_encodes_its_texts_itself(self):
        self.assertEqual(set(plan_of(unchanged()).find_job().shareable), {"sampler", "decode"})


class Substitutions(unittest.TestCase):
    def substitute(self, nodes, without=(), previous=None, mode=Mode.OTHER_PCS, is_forced=False):
        found, before = plan_of(nodes, mode), copy.deepcopy(nodes)
        on_cluster = found.split.nodes.difference(without)
        placement = Placement("attic", ("den",), on_cluster, is_forced)
        made = substitution.substitute(
            nodes, found, placement, set(found.digests.values()) if previous is None else previous, 0
        )
        self.assertEqual(nodes, before)
        return made, found

    def assert_local(self, made, name):
        used = graph.ancestors(made.nodes, [name])
        self.assertEqual(
            [n for n in used if made.nodes[n]["class_type"].startswith("Distorch") or n not in made.keyed_as], []
        )

    def test_samplers_keep_their_keys_and_models_have_both(self):
        nodes = unchanged(lora=node("OtherCycler", model=["model", 0]), sampler=sampler(model=["lora", 0]))
        made, _ = self.substitute(nodes)
        kept = {f"{name}.local": name for name in ("model", "clip", "vae", "lora", "text")}
        self.assertEqual(made.keyed_as, {**kept, "sampler": "sampler", "decode": "decode", "save": "save"})
        self.assertEqual(set(graph.ancestors(made.nodes, ["save"])), set(nodes))
        self.assertEqual({made.nodes[name]["inputs"]["excludes"] for name in ("model", "clip", "vae")}, {"den"})

    def test_chosen_pc_samples_although_comfyui_has_the_image(self):
        self.assertLessEqual({"sampler", "decode", "save"}, self.substitute(unchanged(), is_forced=True)[0].separate)

    def test_encoder_generates_text_in_comfyui(self):
        nodes = unchanged(
            enhancer=node("TextGenerate", clip=["clip", 0]),
            text=node("CLIPTextEncode", clip=["clip", 0], text=["enhancer", 0]),
        )
        for mode in (Mode.OTHER_PCS, Mode.SHARED):
            made, _ = self.substitute(nodes, mode=mode)
            self.assert_local(made, "enhancer")
        self.assertEqual(set(made.copies), {"clip"}, "ComfyUI may drop the other models of a shared workflow")

    def test_nodes_that_could_not_return_to_comfyui_keep_its_loaders(self):
        piping = {
            "sampler": node("OtherPipe", model=["model", 0], steps=4),
            "decode": node("OtherDetailer", pipe=["sampler", 0]),
        }
        looping = {"loop": node("OtherLoop"), "sampler": sampler(seed=["loop", 1])}
        assert_only_outputs(self, plan_of(unchanged(**piping)), "passes its model on")
        cases = ((looping, Mode.OTHER_PCS, "begins a loop"), (piping, Mode.SHARED, "passes its model on"))
        for changes, mode, text in cases:
            found = plan_of(unchanged(**changes), mode)
            self.assertIn(text, str(found.refusal))

    def test_sampler_that_takes_its_model_from_a_latent_keeps_comfyui_loaders(self):
        def plan_with(**inputs):
            return plan_of(
                unchanged(**second_stage(second=node("SharkChainsampler_Beta", latent_image=["sampler", 0], **inputs)))
            )

        complete = plan_with(model=["model", 0], positive=["text", 0])
        self.assertLessEqual({"sampler", "second"}, complete.split.nodes)
        for found in (plan_with(), plan_with(model=["model", 0])):  # The latent's conditioning may hold a ControlNet.
            assert_only_outputs(self, found, "takes its model from a latent")

    def test_node_that_the_child_did_not_run_gets_comfyui_models(self):
        def substitute(name, **options):
            chain = {"patch": node(name, model=["model", 0]), "sampler": sampler(model=["patch", 0])}
            later = {
                "detailer": node("OtherDetailer", image=["decode", 0], model=["patch", 0]),
                "save": node("Save", images=["detailer", 0]),
            }
            return self.substitute(unchanged(**chain, **later), without=["detailer"], **options)[0].nodes["detailer"][
                "inputs"
            ]

        self.assertEqual(substitute("OtherStack"), {"image": ["decode", 0], "model": ["patch.local", 0]})
        self.assertEqual(substitute("LoraLoader", previous=set())["model"], ["patch.local", 0])
        self.assertEqual(
            substitute("OtherStack", previous=set())["model"], ["patch", 0], "an unknown node would run twice"
        )
        self.assertEqual(substitute("OtherCycler")["model"], ["patch", 0], "it would count twice")

    def test_output_with_the_file_name_becomes_a_constant(self):
        loader = node("UNet loader with Name (Image Saver)", unet_name="large.safetensors")
        made, _ = self.substitute(unchanged(model=loader, save=node("Save", images=["decode", 0], name=["model", 1])))
        self.assertEqual(made.nodes["save"]["inputs"]["name"], "large.safetensors")
