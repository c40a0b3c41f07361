# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Which nodes a job runs on each kind of worker, and why a worker is refused."""

import types
import unittest

import prompts
from prompts import node, pure, sampler, unchanged

from comfyui.prompts import graph, planner
from comfyui.prompts.gaps import Gaps
from comfyui.prompts.plan import INPUT_NODE, Mode, NodeClass, WorkerKind
from comfyui.prompts.refusals import NO_SAMPLER, Obstacle, Refusal

CLASSES = {
    **prompts.CLASSES,
    "UpscaleModelLoader": pure("UPSCALE_MODEL"),
    "ImageUpscaleWithModel": pure("IMAGE"),
    "CLIPVisionLoader": pure("CLIP_VISION"),
    "ImageScale": pure("IMAGE"),
    "PureSwitch": pure("*", is_lazy=True),
    "Filter": NodeClass(("IMAGE", "MASK", "INT")),
    "PureFilter": NodeClass(("IMAGE",), is_pure=True),
    "ShowingFilter": NodeClass(("IMAGE",), is_output=True),
    "Writer": NodeClass(("STRING",)),
    "WildcardEncode": NodeClass(("MODEL", "CONDITIONING")),
    "CFGGuider": pure("GUIDER"),
    "PipeLoader": NodeClass(("PIPE", "MODEL", "VAE")),
    "PipeSampler": NodeClass(("PIPE", "IMAGE"), is_output=True),
    "Solver": NodeClass(("SAMPLER",)),
    "WrapperLoader": NodeClass(("WRAPPERMODEL",)),
    "WrapperObject": NodeClass(("WRAPPERVALUE",)),
    "WrapperLatent": NodeClass(("LATENT",)),
    "StartLoop": NodeClass(("*",), "controls a loop", begins_loop=True),
    "EndLoop": NodeClass(("*",), "controls a loop"),
}
CATALOG = types.SimpleNamespace(**{**vars(prompts.CATALOG), "classify": CLASSES.__getitem__})
IMAGE, DECODED, MODEL, VAE = ["image", 0], ["decode", 0], ["model", 0], ["vae", 0]
GUEST = WorkerKind.UNCONFINED
PLAIN_TARGETS = {"text", "sampler", "decode"}


def complete(changes):
    """Returns the used nodes of a changed text-to-image prompt, and its output nodes."""
    upscaler = node("UpscaleModelLoader", model_name="4x.safetensors")
    nodes = unchanged(**{"image": node("LoadImage"), "upscaler": upscaler, **changes})
    outputs = [name for name, value in nodes.items() if CLASSES[value["class_type"]].is_output]
    return {name: nodes[name] for name in graph.ancestors(nodes, outputs)}, outputs


def plan_job(failing=(), **changes):
    """Returns the job of a child on this PC, or its refusal."""
    return planner.make_plan(*complete(changes), CATALOG, Mode.OTHER_PCS, failing).jobs[WorkerKind.LOCAL]


def plan_all(mode=Mode.OTHER_PCS, **changes):
    return planner.make_plan(*complete(changes), CATALOG, mode)


def ending_with(name, socket=0, **inputs):
    """Returns the changes that save the output of a node "last"."""
    return {"last": node(name, **inputs), "save": node("Save", images=["last", socket])}


def starting_with(name, socket=0, **inputs):
    """Returns the changes that give the sampler the output of a node "first"."""
    return {"first": node(name, **inputs), "sampler": sampler(extra=["first", socket])}


def with_wrapper(loader=None):
    return {
        "model": loader or node("WrapperLoader", model="large.safetensors"),
        "encode": node("WrapperLatent", model=MODEL, image=IMAGE),
        "sampler": node("WrapperLatent", model=MODEL, samples=["encode", 0], steps=6),
    }


def with_switch(second):
    return {"second": second, **ending_with("OtherSwitch", a=["sampler", 0], b=["second", 0])}


class Loops(unittest.TestCase):
    def plan_loop(self, first, **body):
        start = node("StartLoop", initial_iteration_value=first)
        body = {"start": start, "refiner": sampler(latent_image=["start", 0]), **body}
        return plan_all(**body, **ending_with("EndLoop", output_value=["refiner", 0]))

    def test_a_sampler_in_a_loop_gets_no_job(self):
        lazy = {"chosen": node("OtherSwitch", a=["start", 0], b=IMAGE), "refiner": sampler(latent_image=["chosen", 0])}
        for plan in (self.plan_loop(IMAGE), self.plan_loop(IMAGE, **lazy)):
            self.assertEqual(plan.refusal, Refusal(Obstacle.LOOP, "node start (StartLoop)"))

    def test_only_a_direct_job_runs_the_sampler_before_it(self):
        plan = self.plan_loop(["sampler", 0])
        self.assertEqual(set(plan.find_job().targets), {"text", "sampler"})
        self.assertIn("begins a loop", str(plan.split))


class SharedSteps(unittest.TestCase):
    def test_a_partner_builds_the_models_and_controlnets_behind_a_guider(self):
        net = node("ControlNetLoader", control_net_name="edges.safetensors")
        applied = node("ControlNetApply", conditioning=["text", 0], control_net=["net", 0], image=IMAGE)
        guider = node("CFGGuider", model=MODEL, positive=["applied", 0], negative=["text", 0])
        custom = node("KSampler", guider=["guider", 0], seed=1)
        plan = plan_all(net=net, applied=applied, guider=guider, sampler=custom)
        self.assertEqual(plan.model_links, {"sampler": (("applied", 0), ("model", 0))})
        self.assertEqual(plan.find_job().unshareable, {})

    def test_a_loaders_pipe_holds_its_model_and_a_samplers_pipe_needs_that_sampler(self):
        plan = plan_all(
            model=node("PipeLoader", ckpt_name="large.safetensors"),
            first=node("PipeSampler", pipe=MODEL),
            **ending_with("PipeSampler", 1, pipe=["first", 0]),
        )
        self.assertEqual(plan.loaders, {"first": {"model"}, "last": {"model"}})
        refusal = Refusal(Obstacle.MODEL_FROM_SAMPLER, "node last (PipeSampler)", "node first (PipeSampler)")
        self.assertEqual(plan.find_job().unshareable, {"last": refusal})

    def test_a_hint_may_come_from_an_earlier_sampler(self):
        net = node("ControlNetLoader", control_net_name="edges.safetensors")
        applied = node("ControlNetApply", conditioning=["text", 0], control_net=["net", 0], image=DECODED)
        changes = ending_with("OtherDetailer", model=MODEL, positive=["applied", 0], image=DECODED)
        self.assertEqual(plan_job(net=net, applied=applied, **changes).unshareable, {})

    def test_a_wrappers_sampler_is_named(self):
        self.assertIs(plan_job(**with_wrapper()).unshareable["sampler"].obstacle, Obstacle.OWN_SAMPLING)


class Samplers(unittest.TestCase):
    def test_job_runs_the_users_own_nodes(self):
        found = plan_job()
        self.assertEqual(found.child_prompt, {name: value for name, value in unchanged().items() if name != "save"})
        self.assertEqual((set(found.targets), found.adoptable), (PLAIN_TARGETS, PLAIN_TARGETS))
        self.assertEqual((found.inputs, found.left_out), ({}, None))
        self.assertEqual(set(found.users_loaders), {"model", "clip", "vae"})

    def test_wrappers_sampler_has_a_seed_or_steps(self):
        found = plan_all(**with_wrapper())
        self.assertEqual((found.loaders, found.steps), ({"sampler": {"model"}}, 6))
        self.assertEqual(found.movable["model"].name, "large.safetensors")

    def test_wrappers_loader_is_skippable_if_it_names_a_file_and_only_the_job_needs_its_model(self):
        self.assertEqual(plan_job(**with_wrapper()).skippable_loaders, {"model"})
        switched = node("WrapperLatent", model=["switch", 0], steps=6)
        for name, changes in {
            "no file": with_wrapper(node("WrapperLoader")),
            "ComfyUI's type": {},
            "lazy": {**with_wrapper(), "switch": node("OtherSwitch", a=MODEL), "sampler": switched},
            "saved": {**with_wrapper(), "show": node("Save", model=MODEL)},
        }.items():
            found = plan_job(**changes)
            self.assertEqual((bool(found.targets), found.skippable_loaders), (True, set()), name)

    def test_loader_is_recognised_by_its_type_its_input_or_its_file(self):
        named = [node("WrapperObject", ckpt="org/name"), node("WrapperObject", file="a.safetensors")]
        for loader in (node("WrapperLoader"), *named):
            self.assertEqual(plan_all(**with_wrapper(loader)).loaders, {"sampler": {"model"}}, loader)
        self.assertEqual(plan_job(**with_wrapper(node("WrapperObject", mode="fast"))), NO_SAMPLER)

    def test_node_that_gets_a_model_is_a_loader_only_with_a_file(self):
        for name, is_loader in (("a.safetensors", True), ("sdxl", False)):
            found = plan_job(**starting_with("WrapperObject", model=MODEL, model_name=name))
            self.assertEqual("first" in found.users_loaders, is_loader)

    def test_pipe_is_not_costly(self):
        found = plan_job(**starting_with("OtherPipe", 2, model=MODEL))
        self.assertEqual((set(found.targets), found.samplers), (PLAIN_TARGETS, {"sampler"}))

    def test_sampler_that_takes_its_model_from_a_latent_is_in_the_job(self):
        found = plan_job(**ending_with("SharkChainsampler_Beta", latent_image=["sampler", 0]))
        self.assertIn("last", found.adoptable)

    def test_other_costly_work_justifies_a_job(self):
        for changes, loader in (
            (ending_with("ImageUpscaleWithModel", upscale_model=["upscaler", 0], image=IMAGE), "upscaler"),
            (ending_with("TextGenerate", clip=["clip", 0]), "clip"),
            (ending_with("Filter", image=IMAGE, ckpt_name="rife"), "last"),
            (ending_with("Filter", 1, image=IMAGE, detector="faces"), "last"),
        ):
            found = plan_job(**changes)
            self.assertEqual((found.targets, found.adoptable), (("last",), {"last"}))
            self.assertEqual(plan_all(**changes).loaders, {"last": {loader}})

    def test_cheap_or_showing_node_justifies_no_job(self):
        for changes in (
            ending_with("VAEEncode", vae=VAE, pixels=IMAGE),
            ending_with("Filter", image=IMAGE),
            ending_with("Writer", ckpt_name="large.safetensors"),
            ending_with("ShowingFilter", image=IMAGE, ckpt_name="rife"),
        ):
            found = plan_all(**changes)
            self.assertEqual((found.is_empty, found.can_move, found.refusal), (True, False, None), changes)

    def test_model_of_a_computing_loader_is_identified_by_its_name(self):
        def identify(name, factor):
            return plan_all(**ending_with("Filter", image=IMAGE, ckpt_name=name, factor=factor)).files

        self.assertEqual(identify("rife", 2), identify("rife", 4))
        self.assertNotEqual(identify("rife", 2), identify("film", 2))

    def test_model_of_a_plain_loader_is_identified_by_all_inputs(self):
        loader = node("UNETLoader", unet_name="large.safetensors", weight_dtype="fp8_e5m2")
        self.assertNotEqual(plan_all(model=loader).files, plan_all().files)


class Targets(unittest.TestCase):
    def test_job_ends_with_the_last_node_that_makes_data_with_a_model(self):
        self.assertIn("last", plan_job(**ending_with("Filter", image=DECODED, ckpt_name="rife")).targets)
        for changes in (ending_with("Filter", image=DECODED), ending_with("Filter", 2, image=DECODED, vae=VAE)):
            self.assertNotIn("last", plan_job(**changes).child_prompt)

    def test_output_node_is_no_target(self):
        found = plan_job(**ending_with("ShowingFilter", image=DECODED, ckpt_name="rife"))
        self.assertEqual(set(found.targets), PLAIN_TARGETS)

    def test_lazy_node_chooses_its_sampler_in_the_child(self):
        found = plan_job(**with_switch(sampler(seed=2)))
        self.assertEqual((found.targets, found.samplers), (("last",), {"sampler", "second"}))

    def test_blocked_branch_of_a_lazy_node_is_replaced(self):
        found = plan_job(service=node("Service"), **with_switch(sampler(extra=["service", 0])))
        self.assertEqual((found.child_prompt["second"]["class_type"], found.left_out), (INPUT_NODE, None))
        self.assertNotIn("second", found.adoptable)

    def test_node_is_adoptable_if_it_may_use_a_model_and_returns_none(self):
        for changes, is_adoptable in (
            (starting_with("Filter", image=IMAGE), True),
            (starting_with("Writer", model_name="qwen"), True),
            (starting_with("WrapperObject", vae=VAE), True),
            (starting_with("Writer", text="a"), False),
            (starting_with("ImageScale", image=IMAGE), False),
            (starting_with("ShowingFilter", image=IMAGE), False),
            (starting_with("OtherStack", model=MODEL, image=IMAGE), False),
        ):
            self.assertEqual("first" in plan_job(**changes).adoptable, is_adoptable, changes)

    def test_patch_is_adoptable_if_it_takes_a_tensor_and_has_a_setting(self):
        for inputs, is_adoptable in (({"image": IMAGE, "weight": 1.0}, True), ({"weight": 1.0}, False)):
            found = plan_job(**starting_with("OtherStack", model=MODEL, **inputs))
            self.assertEqual("first" in found.adoptable, is_adoptable, inputs)

    def test_patch_is_adoptable_only_if_comfyui_skips_all_its_receivers(self):
        adapter = node("OtherStack", model=MODEL, image=IMAGE, weight=1.0)
        adapted = ["adapter", 0]
        for changes, is_adoptable in (
            (starting_with("LoraLoader", model=adapted), True),
            (starting_with("OtherStack", model=adapted, image=IMAGE, weight=0.5), True),
            (starting_with("OtherCycler", model=adapted), False),
            (starting_with("ComfySwitchNode", on_true=adapted), False),
            ({"lora": node("LoraLoader", model=adapted), **starting_with("OtherCycler", model=["lora", 0])}, False),
            ({"sampler": sampler(model=adapted), "show": node("Save", model=adapted)}, False),
            ({"sampler": sampler(model=adapted), "show": node("Save", model=MODEL)}, False),
        ):
            self.assertEqual("adapter" in plan_job(adapter=adapter, **changes).adoptable, is_adoptable, changes)

    def test_sampler_that_passes_its_model_on_is_adoptable(self):
        self.assertIn("first", plan_job(**starting_with("OtherPipe", 1, model=MODEL, steps=4)).adoptable)


class Obstacles(unittest.TestCase):
    def test_comfyui_sends_the_data_of_a_node_that_no_child_can_run(self):
        for changes, text in (
            (starting_with("Service"), "node first (Service) calls a web service"),
            (starting_with("OtherVideo", 1), "only ComfyUI can read"),
            (starting_with("Writer"), "fails in the child process"),
        ):
            found = plan_job(failing={"Writer"}, **changes)
            self.assertEqual((set(found.targets), found.cut(lambda _: False).missing), (PLAIN_TARGETS, ["first"]), text)
            self.assertIn(text, str(found.inputs["first"]))

    def test_sampler_that_shows_its_result_is_adopted(self):
        found = plan_job(sampler={**sampler(), "class_type": "ShowingSampler"})
        self.assertEqual((set(found.targets), found.adoptable, found.left_out), (PLAIN_TARGETS, PLAIN_TARGETS, None))

    def test_obstacle_of_the_only_sampler_prevents_the_job(self):
        for changes, text in (
            (starting_with("Service", vae=VAE), "node first (Service) calls a web service"),
            (starting_with("OtherLoop", 1), "begins a loop"),
        ):
            self.assertIn(text, str(plan_job(**changes)))

    def test_local_output_that_no_sampler_needs_is_no_obstacle(self):
        found = plan_job(**starting_with("OtherVideo"), show=node("Save", audio=["first", 1]))
        self.assertEqual(set(found.targets), PLAIN_TARGETS)

    def test_later_obstacle_is_named_only_if_a_costly_node_stays(self):
        for inputs, obstacle in (({"ckpt_name": "rife"}, "node web (Service) calls a web service"), ({}, "")):
            last = ending_with("Filter", image=["web", 0], **inputs)
            found = plan_job(web=node("Service", image=DECODED), **last)
            self.assertEqual((set(found.targets), str(found.left_out or "")), (PLAIN_TARGETS, obstacle))

    def test_packs_node_stays_if_comfyui_saves_its_model(self):
        saving = node("Save", vae=VAE)
        found = plan_job(show=saving, **ending_with("Filter", image=DECODED, vae=VAE))
        self.assertEqual(set(found.targets), PLAIN_TARGETS)
        self.assertIn("node last (Filter) shares a model with node show (Save)", str(found.left_out))

    def test_staying_node_keeps_the_other_users_of_its_models(self):
        found = plan_job(
            show=node("Save", vae=VAE),
            middle=node("Filter", image=DECODED, upscaler=["upscaler", 0]),
            **ending_with("Filter", image=["middle", 0], vae=VAE, upscaler=["upscaler", 0]),
        )
        self.assertEqual(set(found.targets), PLAIN_TARGETS)

    def test_shown_value_of_an_unknown_type_is_no_shared_model(self):
        shown = {"value": node("WrapperObject", vae=VAE), "show": node("Save", value=["value", 0])}
        self.assertIn("last", plan_job(**shown, **ending_with("Filter", image=DECODED, vae=VAE)).targets)


class Need(unittest.TestCase):
    def test_packs_code_or_computation_is_unknown_work(self):
        for changes in (
            starting_with("Solver"),
            starting_with("OtherStack", model=MODEL, image=IMAGE, weight=1.0),
            starting_with("PureFilter", image=IMAGE, vae=VAE),
        ):
            self.assertTrue(plan_job(**changes).has_unknown_work, changes)

    def test_node_that_may_hide_a_model_is_unknown_work(self):
        for changes in (
            starting_with("Filter", image=IMAGE),
            starting_with("Writer", image=IMAGE),
            starting_with("Writer", model_name="qwen"),
        ):
            self.assertTrue(plan_job(**changes).has_unknown_work, changes)

    def test_listed_loaders_patches_and_cheap_nodes_are_no_unknown_work(self):
        for changes in (
            {},
            {"model": node("UNETLoaderDisTorch2MultiGPU", unet_name="large.safetensors", weight_dtype="default")},
            starting_with("OtherStack", model=MODEL),
            starting_with("PureFilter", image=IMAGE),
            starting_with("Filter", 2, image=IMAGE),
            starting_with("Writer", text="a"),
        ):
            found = plan_job(**changes)
            self.assertEqual((found.has_unknown_work, set(found.targets)), (False, PLAIN_TARGETS), changes)

    def test_patch_that_also_encodes_a_text_is_adoptable(self):
        text = node("WildcardEncode", model=MODEL, clip=["clip", 0], wildcard="a fox")
        found = plan_job(text=text, sampler=sampler(model=["text", 0], positive=["text", 1]))
        self.assertEqual(found.adoptable, PLAIN_TARGETS)

    def test_wrappers_loader_is_never_adopted(self):
        self.assertEqual(plan_job(**with_wrapper()).adoptable & {"model", "sampler"}, {"sampler"})

    def test_generated_text_is_unknown_work(self):
        for add in (starting_with, ending_with):
            self.assertTrue(plan_job(**add("TextGenerate", clip=["clip", 0], image=IMAGE)).has_unknown_work)

    def test_node_that_this_pc_runs_for_a_guest_is_no_unknown_work_there(self):
        self.assertFalse(plan_all(**starting_with("Filter", image=IMAGE)).find_job(GUEST).has_unknown_work)


class Guests(unittest.TestCase):
    def test_guests_that_accept_the_same_nodes_share_one_job(self):
        plan = plan_all()
        self.assertIs(plan.find_job(GUEST), plan.find_job(WorkerKind.CONSENTING))

    def test_guest_samples_if_it_refuses_a_later_node(self):
        for inputs in ({"ckpt_name": "rife"}, {"vae": VAE}):
            plan = plan_all(**ending_with("AllowedDetailer", image=DECODED, **inputs))
            job = plan.find_job(GUEST)
            self.assertEqual(set(job.targets), PLAIN_TARGETS)
            self.assertEqual(job.left_out, Refusal(Obstacle.NO_CONSENT, "node last (AllowedDetailer)"))
            self.assertIn("last", plan.find_job(WorkerKind.CONSENTING).targets)

    def test_guest_samples_if_it_refuses_the_vaes_file(self):
        job = plan_all(vae=node("VAELoader", vae_name="large.ckpt")).find_job(GUEST)
        self.assertEqual((set(job.targets), job.left_out.obstacle), ({"text", "sampler"}, Obstacle.LARGE_PICKLE))

    def test_guest_is_refused_if_it_would_lose_a_sampler(self):
        plan = plan_all(**ending_with("AllowedDetailer", image=DECODED, model=MODEL))
        self.assertEqual(plan.jobs[GUEST], Refusal(Obstacle.NO_CONSENT, "node last (AllowedDetailer)"))

    def test_guest_is_refused_a_switch_that_may_choose_a_refused_node(self):
        switch = {"patch": node("OtherStack", model=MODEL), "switch": node("PureSwitch", a=MODEL, b=["patch", 0])}
        plan = plan_all(**switch, sampler=sampler(model=["switch", 0]))
        self.assertEqual(plan.jobs[GUEST], Refusal(Obstacle.NOT_FOR_GUESTS, "node patch (OtherStack)"))

    def test_this_pc_runs_only_a_small_model_that_prepares_data(self):
        def plan_with(file):
            loader = node("WrapperLoader", model=file)
            return plan_all(own=loader, **starting_with("Filter", image=IMAGE, model=["own", 0])).jobs[GUEST]

        job = plan_with("depth.safetensors")
        self.assertEqual((job.guest_inputs, job.adoptable), ({"first"}, PLAIN_TARGETS))
        self.assertEqual(plan_with("large.safetensors"), Refusal(Obstacle.NOT_FOR_GUESTS, "node own (WrapperLoader)"))

    def test_wrapper_runs_on_no_agent_or_guest(self):
        found = plan_all(**with_wrapper())
        self.assertEqual(str(found.split), "node sampler (WrapperLatent) runs only with ComfyUI's own code")
        self.assertEqual(prompts.refuse_guest(found), "node model (WrapperLoader) may not run for another PC")
        self.assertEqual((found.refusal, found.find_job().has_unknown_work), (None, True))

    def test_guest_may_upscale_but_loads_no_pickled_model(self):
        upscale = ending_with("ImageUpscaleWithModel", upscale_model=["upscaler", 0], image=IMAGE)
        self.assertEqual(prompts.refuse_guest(plan_all(**upscale)), "")
        found = plan_all(model=node("UNETLoader", unet_name="large.ckpt"))
        self.assertIn("node model (UNETLoader) loads large.ckpt", prompts.refuse_guest(found))

    def test_only_a_guest_returns_a_resized_image(self):
        upscale = ending_with("ImageUpscaleWithModel", upscale_model=["upscaler", 0], image=["resized", 0])
        found = plan_all(**upscale, resized=node("ImageScale", image=DECODED))
        self.assertEqual(found.find_job(GUEST).adoptable - found.find_job().adoptable, {"resized"})


class GuestsWithPacks(unittest.TestCase):
    def plan(self, classes=(), failures=(), **changes):
        gaps = {"attic": Gaps(dict.fromkeys(classes, "the node pack poses"), dict.fromkeys(failures, "no file"))}
        plan = planner.make_plan(*complete(changes), CATALOG, Mode.OTHER_PCS, gaps=gaps)
        return plan.read_job(WorkerKind.WITH_PACKS, "attic")

    def test_it_runs_a_packs_preprocessor_and_gets_only_the_users_image(self):
        changes = starting_with("AllowedDetailer", image=["resized", 0], detector="yolox.onnx")
        job = self.plan(**changes, resized=node("AllowedDetailer", image=IMAGE, width=8, height=8))
        self.assertEqual((job.guest_inputs, job.adoptable), ({"resized"}, {"first", *PLAIN_TARGETS}))
        job = plan_all(**starting_with("AllowedDetailer", image=IMAGE)).find_job(WorkerKind.CONSENTING)
        self.assertEqual(job.guest_inputs, {"first"})

    def test_this_pc_prepares_the_data_of_a_node_that_it_lacks(self):
        changes = starting_with("AllowedDetailer", image=IMAGE, detector="yolox.onnx")
        for gaps in ({"classes": ["AllowedDetailer"]}, {"failures": ["AllowedDetailer yolox.onnx"]}):
            job = self.plan(**gaps, **changes)
            self.assertEqual((job.guest_inputs, job.adoptable), ({"first"}, PLAIN_TARGETS))
        self.assertIn("first", self.plan(failures=["AllowedDetailer other.onnx"], **changes).adoptable)

    def test_a_lacking_node_keeps_its_loader_and_the_receivers_of_its_objects_here(self):
        changes = starting_with("AllowedDetailer", image=IMAGE, model=["own", 0])
        job = self.plan(["AllowedDetailer"], **changes, own=node("AllowedLoader", model="depth"))
        self.assertEqual(job.guest_inputs, {"first"})
        changes = starting_with("AllowedDetailer", image=IMAGE, pose=["pose", 0])
        job = self.plan(["AllowedPose"], **changes, pose=node("AllowedPose", image=IMAGE))
        self.assertEqual(job.guest_inputs, {"first"})

    def test_a_node_before_one_that_no_guest_runs_stays_here(self):
        changes = starting_with("Filter", image=["depth", 0])
        self.assertEqual(self.plan(**changes, depth=node("AllowedDetailer", image=IMAGE)).guest_inputs, {"first"})

    def test_its_job_ends_before_a_detailer_whose_file_it_lacks(self):
        changes = ending_with("AllowedDetailer", image=DECODED, model=MODEL, detector="large.ckpt")
        self.assertEqual(self.plan(**changes).samplers, {"sampler", "last"})
        job = self.plan(failures=["AllowedDetailer large.ckpt"], **changes)
        self.assertEqual((set(job.targets), job.left_out.obstacle), (PLAIN_TARGETS, Obstacle.FAILS_ON_GUEST))

    def test_it_is_refused_if_it_lacks_its_only_sampler(self):
        refusal = self.plan(["KSampler"])
        self.assertIn("lacks node sampler (KSampler), or has another version. Install this PC's", str(refusal))

    def test_a_guests_job_passes_by_a_node_that_saves(self):
        saving = {"kept": node("SaveImage", images=DECODED), "again": node("SaveImage", images=["kept", 0])}
        encode = node("VAEEncode", pixels=["again", 0], vae=VAE)
        plan = plan_all(**saving, encode=encode, **ending_with("KSampler", model=MODEL, latent_image=["encode", 0]))
        job = plan.find_job(GUEST)
        self.assertEqual((job.samplers, job.runs("kept")), ({"sampler", "last"}, False))
        self.assertEqual(job.child_prompt["encode"]["inputs"]["pixels"], DECODED)
        self.assertTrue(plan.find_job().runs("kept"))


class Refusals(unittest.TestCase):
    def test_key_covers_a_node_outside_the_split_model(self):
        first, second = (plan_all(**ending_with("Filter", image=DECODED, ckpt_name=name)) for name in ("rife", "film"))
        self.assertEqual(first.split, second.split)
        self.assertNotEqual(first.key, second.key)

    def test_sampler_that_passes_its_model_on_needs_a_worker(self):
        found = plan_all(**starting_with("OtherPipe", 1, model=MODEL, steps=4))
        self.assertEqual((found.split.obstacle, found.needs_worker), (Obstacle.PASSES_MODEL, True))

    def test_job_may_have_fewer_samplers_than_the_split_model(self):
        second = {"second": sampler(extra=["service", 0]), "show": node("Save", latent=["second", 0])}
        found = plan_all(service=node("Service", vae=VAE), **second)
        self.assertEqual((set(found.loaders), found.find_job().samplers), ({"sampler", "second"}, {"sampler"}))

    def test_refusal_of_the_job_is_reported_if_nothing_can_move(self):
        found = plan_all(image=node("Service", vae=VAE), **with_wrapper())
        self.assertEqual(str(found.refusal), "node image (Service) calls a web service")

    def test_prompt_that_uses_the_cluster_has_no_job(self):
        self.assertIsNone(plan_all(Mode.SHARED).find_job())
        for found, obstacle in (
            (plan_all(Mode.EXPLICIT), Obstacle.EXPLICIT_LOADER),
            (plan_all(vae=node("DistorchLoadVAE")), Obstacle.USES_CLUSTER),
        ):
            self.assertEqual({refusal.obstacle for refusal in found.jobs.values()}, {obstacle})
