# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The checks of adopted node outputs. They share one ComfyUI."""

import numpy
from processes import wait_for

from . import hidden_state, workflows
from .pc import Case
from .workflows import BY_PROCESS


def plain(g):
    return g.load().render()


def passed(g):
    return g.load().patch("PassModel").render()


def detailed(g):
    return g.detail(plain(g))


def interpolated(g):
    return g.add("Interpolate", ckpt_name="flow", image=plain(g))


def captioned(g):
    caption = g.add("Caption", model=g.add("LoadOwnModel"), image=g.make_image())
    g.add("PreviewAny", source=caption)
    return g.load(caption).render()


def upscaled(g):
    model = g.add("UpscaleModelLoader", model_name="twice.safetensors")
    return g.add("ImageUpscaleWithModel", upscale_model=model, image=g.make_image())


def chained(g):
    return g.load().decode(g.add("ContinueChain", samples=g.sample("ChainSampler"), seed=g.seed))


def controlled(g):
    controlnet = g.load().add("ControlNetLoader", control_net_name="edges.safetensors")
    g.texts["positive"] = g.add(
        "ControlNetApply", conditioning=g.texts["positive"], control_net=controlnet, image=g.make_image()
    )
    return g.patch("PassModel").render()


def inpainted(g):
    """Its conditionings hold a ControlNet and reach a pack's node, so ComfyUI repeats the node that also encodes."""
    controlled(g)
    mask = g.add("SolidMask", width=workflows.SIDE, height=workflows.SIDE)
    node = g.add("InpaintModelConditioning", **g.texts, vae=g.vae, pixels=g.make_image(), mask=mask)[0]
    g.texts = {"positive": [node, 0], "negative": [node, 1]}
    return g.sample_custom(g.add("PickCFG", model=g.model, **g.texts), latent=[node, 2])


def with_vision(g):
    """The encoded image is an object, which only ComfyUI's own nodes pass to the sampler."""
    vision = [g.load(loader="unCLIPCheckpointLoader", ckpt_name="unclip.safetensors").model[0], 3]
    seen = g.add("CLIPVisionEncode", clip_vision=vision, image=g.make_image())
    g.texts["positive"] = g.add("unCLIPConditioning", conditioning=g.texts["positive"], clip_vision_output=seen)
    return g.patch("PassModel").sample_custom()


def equal_texts(g):
    return g.load("blurry").patch("PassModel").render()


def switched(g):
    with_lora = g.load().add("PickLora", model=g.model)
    g.model = g.add("ComfySwitchNode", switch=True, on_true=with_lora, on_false=g.model)
    return g.render()


class NodeOutputs(Case):
    def assert_stays(self, build, reason):
        """The prompt must have ComfyUI's own values, and the tab must name the cause."""
        self.setUp()
        result = self.serve(build)
        self.assertRegex(result.log, reason)
        self.assert_like_fresh(result, build)
        return result

    def test_costly_nodes_of_any_pack_are_adopted(self):
        def own_loader(g):
            return g.load(loader="PickCheckpoint", choice=0).render()

        for build in (
            detailed,
            interpolated,
            captioned,
            upscaled,
            chained,
            controlled,
            switched,
            equal_texts,
            with_vision,
            own_loader,
        ):
            with self.subTest(build.__name__):
                self.assert_served(build, build)

    def test_a_costly_patch_runs_only_in_the_child(self):
        def adapted(g):
            return g.detail(g.load().adapt().render())

        def with_own_nodes(g):
            g.load().adapt().patch("LoraLoaderModelOnly", lora_name="xl_lokr.safetensors").adapt(0.2)
            return g.sample_custom()

        results = self.assert_served(adapted, adapted, with_own_nodes)
        self.assertEqual([result.products for result in results], [0, 0, 0])

    def test_comfyui_repeats_a_costly_patch_for_an_impure_node(self):
        def make(choice):
            return lambda g: g.load().adapt().patch("PickLora", choice=choice).render()

        result = self.serve(make(0))
        self.assertEqual(result.engine, "comfyui", result.log)
        self.assert_like_fresh(result, make(0))
        self.assert_stays(make(BY_PROCESS), "sampled again.*PickLora")

    def test_a_plain_workflow_is_served_after_an_unknown_node(self):
        self.assert_served(passed, plain)

    def test_queue_without_a_progress_bar(self):
        self.assert_queue_is_served(
            lambda g: g.add("OwnSampler", model=g.add("LoadOwnModel"), seed=g.seed, seconds=2.0)
        )

    def test_queue_with_interpolation(self):
        self.assert_queue_is_served(lambda g: g.add("Interpolate", ckpt_name="flow", image=detailed(g), seconds=2.0))

    def test_an_unequal_gpu_matches(self):
        unequal = self.pc.gpus.folder / "unequal"
        unequal.touch()
        self.addCleanup(unequal.unlink)
        local = self.pc.compute(self.pc.make(detailed, self.tag))  # ComfyUI now has its own encoded texts.
        served = self.serve(detailed)
        self.assertEqual((served.engine, served.products), ("comfyui", 0), served.log)
        self.assertFalse(numpy.array_equal(served.values, local.values))
        self.assert_like_fresh(self.pc.compute(self.pc.make(detailed, self.tag, 2)), detailed, 2)
        served = self.serve(inpainted)
        self.assertEqual(served.engine, "comfyui", served.log)

    def test_an_impure_node_has_comfyuis_result(self):
        impure = {"choice": BY_PROCESS}
        builds = {
            "PickLora": lambda g: g.load().patch("PickLora", **impure).render(),
            "PickScale": lambda g: g.load().patch("PickScale", **impure).render(),
            "PickPadding": lambda g: g.load().patch("PickPadding", **impure).render(),
            "PickCheckpoint": lambda g: g.load(loader="PickCheckpoint", **impure).render(),
            "PickCFG": lambda g: g.load().sample_custom(g.add("PickCFG", model=g.model, **g.texts, **impure)),
            "LoadOwnModel": lambda g: g.add("OwnSampler", model=g.add("LoadOwnModel", **impure)),
            "CLIPTextEncode": lambda g: g.load(g.add("PickWord", **impure)).patch("PassModel").render(),
            "Restore": lambda g: g.restore(g.add("PickPixel", image=plain(g), **impure)),
        }
        for name, build in builds.items():
            with self.subTest(name):
                self.assert_stays(build, f"sampled again.*{name}")

    def test_a_counter_a_clock_and_a_random_number_have_comfyuis_value(self):
        for kind in ("counter", "clock", "random"):
            with self.subTest(kind):

                def build(g, kind=kind):
                    return g.load(g.add("ChangingWord", kind=kind)).patch("PassModel").render()

                first = self.pc.compute(self.pc.make(build, self.tag))  # Only ComfyUI's counter advances.
                result = self.serve(build, 2)
                self.assertRegex(result.log, "sampled again.*CLIPTextEncode")
                self.assertEqual(result.counts[kind], first.counts[kind] + 1)
                word = result.choices["word"]
                self.assert_like_fresh(result, lambda g, word=word: g.load(word).patch("PassModel").render(), 2)

    def test_a_loop_and_an_expanding_node_stay(self):
        def looped(g):
            begin = g.add("BeginLoop", samples=g.load().make_latent())
            latent = g.sample(latent=[begin[0], 1])
            return g.decode(g.add("CloseLoop", flow=begin, model=g.model, **g.texts, samples=latent))

        first = self.assert_stays(looped, r"BeginLoop\) begins a loop")
        second = self.assert_stays(lambda g: g.load().render("ExpandingSampler"), r"ExpandingSampler\) expands")
        self.assertEqual(second.counts["expansions"], first.counts["expansions"] + 2)  # One is the reference's.

    def test_replaced_functions_are_compared(self):
        def make(choice):
            def build(g):
                g.load(g.add("PickFormula", choice=choice))
                return g.patch("PassModel").render(negative=g.texts["positive"])

            return build

        self.assert_served(make(1))
        self.assert_stays(make(BY_PROCESS), "sampled again.*cfg_function")
        self.assert_served(make(0))

    def test_a_cheap_node_runs_once_in_comfyui_with_its_random_numbers(self):
        def build(g):
            return g.restore(g.add("PickPixel", image=g.add("AddGrain", image=plain(g))))

        first, second = self.assert_served(build, build)
        self.assertEqual(second.counts["PickPixel"], first.counts["PickPixel"] + 1)

    def test_an_earlier_job_leaves_no_trace(self):
        def patched(name, **inputs):
            return lambda g: g.load().patch("PassModel").patch(name, **inputs).render()

        self.assert_served(patched("Momentum"), patched("Momentum"))
        self.assert_served(patched("PickPadding"), patched("PickPadding"))
        self.assert_served(patched("ScaleLatents", scale=0.9), patched("ScaleLatents", scale=0.8), passed)
        for name in ("CarelessSampler", "ScalingSampler"):
            self.setUp()
            self.assert_served(*[lambda g, name=name: g.load().render(name)] * 2)

    def test_a_change_that_accumulates_in_comfyui_is_named(self):
        def build(g):
            return g.load().patch("RaiseEpsilon", seed=g.seed).render()

        self.assertEqual(self.serve(build, 1).products, 0)
        self.assertIn("RaiseEpsilon, which has changed a loaded model", self.serve(build, 2).log)

    def test_a_new_seed_or_text_loads_no_model(self):
        def count_loads(text, seed, strength=1.0):
            def build(g):
                g.load(text).patch("ScaleLatents", scale=strength).patch("PickPadding")
                return g.add("CountLoads", model=g.model, image=g.detail(g.render()))

            result = self.serve(build, seed)
            self.assertEqual(result.products, 0, result.log)
            return result.values.tolist()

        first = count_loads("a fox", 1)
        self.assertEqual([count_loads("a fox", 2), count_loads("a hen", 3)], [first, first])
        self.assertEqual(count_loads("a hen", 4, strength=0.9), [count + 1 for count in first])

    def test_comfyui_makes_an_object_when_a_local_node_needs_it(self):
        def with_latent(g):
            latent = g.load().sample("ChainSampler")
            g.add("PreviewImage", images=g.decode(latent))
            return latent

        self.assert_stays(with_latent, r"ChainSampler\), whose objects Keep needs")

    def test_a_miss_after_a_stateful_sampler_repeats_that_sampler(self):
        def build(g):
            return g.detail(g.add("PickPixel", image=g.load().patch("Momentum").render(), choice=BY_PROCESS))

        self.assert_stays(build, "ComfyUI repeats KSampler")

    def test_a_sampler_returns_its_preview(self):
        (served,) = self.assert_served(lambda g: g.load(loader="PickCheckpoint", choice=0).render("ShowingSampler"))
        (ui,) = (output for output in served.run.outputs.values() if "previews" in output)
        self.assertEqual(ui["text"], ["sampled"])
        self.assertTrue((self.pc.base / "temp" / ui["previews"][0]["filename"]).is_file())

    def test_side_effects_happen_once(self):
        def sampled_by(name):
            return lambda g: g.load(loader="PickCheckpoint", choice=0).render(name)

        def downloading(g):
            return g.add(
                "DownloadAndRestore", model_name=f"http://127.0.0.1:{self.pc.comfy.port}/meter", image=plain(g)
            )

        self.assert_stays(sampled_by("SavingSampler"), r"SavingSampler\) .*tried to write")
        self.assertEqual((self.pc.base / "output/diary.txt").read_text().split(), ["1", "1"])  # One is the reference's.
        self.assert_stays(sampled_by("TilingSampler"), r"TilingSampler\) changes the modules")
        downloaded = self.assert_stays(downloading, r"DownloadAndRestore\) .*tried to connect")
        self.assertEqual((downloaded.engine, downloaded.counts["downloads"]), ("comfyui", 1))

    def test_a_node_that_writes_into_weights_stays(self):
        def build(g):
            return g.load(loader="PickCheckpoint", choice=0).patch("ScaleWeights").render()

        self.assert_stays(build, r"ScaleWeights\) changes the weights")

    def test_a_file_that_changes_after_the_job_voids_it(self):
        pc = self.pc
        self.addCleanup(pc.write_wildcard, "a fox")
        self.addCleanup(pc.comfy.post, "/settings", {"distorch.prepareNext": False, "distorch.useOtherPCs": False})
        pc.comfy.post("/settings", {"distorch.prepareNext": True})
        pc.set_switch(True)
        self.serve(interpolated)
        g = pc.make(interpolated, self.tag, 2)
        pc.comfy.post("/distorch/next", {"prompt": g})
        pc.wait(
            "the next image",
            lambda: any(each.get("is_next") and each["state"] == "done" for each in pc.read_status()["prompts"]),
        )
        pc.write_wildcard("a longer text")
        result = pc.compute(g)
        pc.comfy.post("/distorch/next", {})
        pc.set_switch(False)
        self.assertIn("wildcard.txt, which has changed", result.log)
        self.assert_like_fresh(result, interpolated, 2)

    def test_a_compiled_model_follows_its_options(self):
        """ComfyUI's node removes the guards on those options, so the first prompt's graph would serve the second."""

        def make(scale, is_compiled=True):
            def build(g):
                g.load_without_encoder("wan", 4096).patch("PassModel").patch("ScaleROPE", scale_x=scale)
                if is_compiled:
                    g.patch("TorchCompileModel")
                return g.sample(latent=g.add("EmptyHunyuanLatentVideo", width=64, height=64, length=1), cfg=1.0)

            return build

        first, second = (self.serve(make(scale)) for scale in (2, 9))
        self.assertEqual((first.products, second.products), (0, 0), first.log + second.log)
        expected = self.pc.compute_fresh(make(9, is_compiled=False)).values
        self.assertLess(10 * numpy.abs(second.values - expected).mean(), numpy.abs(first.values - expected).mean())

    def test_previews_arrive(self):
        result = self.serve(lambda g: g.load().patch("PassModel").render(steps=40), preview_method="latent2rgb")
        self.assertEqual(result.engine, "comfyui")
        self.assertGreater(len(result.run.previews), 1)

    def test_seeds(self):
        """In sequences of edited prompts, a prompt is adopted unless it differs from its job.

        An adopted prompt is like a fresh one.
        """
        served = total = 0
        for sequence in self.options.seeds:
            with self.subTest(seed=sequence):
                self.setUp()
                edits = dict(enumerate(workflows.draw_edits(sequence), 10 * sequence))
                results = {seed: self.serve(edit, seed) for seed, edit in edits.items()}
                earlier_patches = set()
                for seed, edit in edits.items():
                    self.check_edit(edit, seed, results[seed], earlier_patches)
                    earlier_patches.update(edit.patches)
                total += len(results)
                served += sum(result.engine == "comfyui" for result in results.values())
        print(f"{served} of {total} prompts of {len(self.options.seeds)} seeds were adopted")

    def test_seeds_with_hidden_state(self):
        """Variables, generators, native file accesses and a replaced model give the results of ComfyUI alone."""
        upscalers = hidden_state.Upscalers(self.pc)
        file = self.pc.base / "input/number.bin"
        local = total = 0
        for sequence in self.options.seeds:
            with self.subTest(seed=sequence):
                steps = hidden_state.draw_steps(sequence)
                oracle = hidden_state.Oracle(steps[0].seed)
                file.write_bytes(b"\0")
                for step in steps:
                    pixel = upscalers.replace() if step.kind == "model file" else []
                    start = self.pc.comfy.process.log.stat().st_size
                    result = self.serve(step, step.seed)
                    message = f"{step} of {steps}\n{result.log}"
                    expected = [*oracle.predict(step), *pixel]
                    self.assertEqual(result.values.tolist()[: len(expected)], expected, message)
                    self.assertEqual(file.read_bytes(), bytes([oracle.numbers["file"]]), message)
                    self.wait_for_log(step.cause, start)
                    self.assertNotIn("internal error", result.log, message)
                    self.assertFalse(step.must_be_adopted and result.products, message)
                    total += 1
                    local += bool(result.products)
        print(f"{total - local} of {total} prompts of {len(self.options.seeds)} seeds were adopted")

    def wait_for_log(self, text, start):
        """The line about a miss may follow its prompt's end. start is an offset in ComfyUI's log."""
        log = self.pc.comfy.process.log
        wait_for(f"{text} in ComfyUI's log", 60, lambda: text.encode() in log.read_bytes()[start:], 0.01)

    def check_edit(self, edit, seed, result, earlier_patches):
        result.log += f"\n{edit} after {earlier_patches}"
        if result.counts.get(f"differences of {seed}"):
            self.assertIn("sampled again, because of", result.log)
        elif result.products and result.engine == "comfyui":  # ComfyUI has made a model for a pack's cheap node.
            self.assertIn("Adapt", edit.patches, result.log)
        elif result.products:  # Only ComfyUI's own model keeps an earlier prompt's padding.
            self.assertIn("PickPadding", earlier_patches - set(edit.patches), result.log)
            self.assertIn("PickPadding, which has changed a loaded model", result.log)
        if result.engine == "comfyui" or not result.products or earlier_patches.isdisjoint(workflows.LASTING_PATCHES):
            self.assert_like_fresh(result, edit, seed)
