# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Scripts for the loaders that a worker runs before Run."""

import math

from prompts import node, sampler
from scripted import SECOND_GPU, Script, node_error

from comfyui.prompts.plan import PRELOAD_NODE
from comfyui.scheduler.workers import preloads
from comfyui.scheduler.workers.job import Purpose
from comfyui.workers.planning.plans import Entry

OTHER_LOADERS = {"clip", "vae"}
ALL_LOADERS = {"model", PRELOAD_NODE, *OTHER_LOADERS}


def packs_loader(name):
    return node("OtherLoader", ckpt_name=name)


class EarlyLoaders(Script):
    GPU = SECOND_GPU

    def setUp(self):
        super().setUp()
        self.warm_up()

    def choose(self, **changes):
        """Opens a workflow with another model. Returns the nodes that the child runs for it before Run."""
        changes.setdefault("model", node("UNETLoader", unet_name="other.safetensors", weight_dtype="default"))
        count = len(self.list_sent(Purpose.PRELOAD))
        self.guess = Entry(math.inf, "", self.prompt(1, **changes), {}, ["save"])
        self.tick()
        self.wait(preloads.DELAY_SECONDS + 0.1)
        return {name for job in self.list_sent(Purpose.PRELOAD)[count:] for name in job.cut.prompt}

    def has_chosen_model(self):
        return self.state.pool.find_loaded(self.GPU.name, self.state.epoch).files == self.state.preview.plan.files

    def test_a_pickle_file_waits_and_the_other_loaders_run(self):
        nodes = self.choose(
            upscaler=node("UpscaleModelLoader", model_name="2x.pth"),
            upscale=node("ImageUpscaleWithModel", upscale_model=["upscaler", 0], image=["decode", 0]),
            save=node("Save", images=["upscale", 0]),
        )
        self.assertEqual(nodes, ALL_LOADERS)
        self.end_job()
        self.assertTrue(self.has_chosen_model())

    def test_a_gpu_whose_encoder_or_second_model_must_wait_does_not_count_as_loaded(self):
        second = {
            "refiner": packs_loader("refiner.safetensors"),
            "second": sampler(model=["refiner", 0], latent_image=["sampler", 0]),
            "decode": node("VAEDecode", samples=["second", 0], vae=["vae", 0]),
        }
        for number, changes in enumerate(({"clip": node("CLIPLoader", clip_name="t5.ckpt", type="flux")}, second)):
            model = node("UNETLoader", unet_name=f"{number}.safetensors", weight_dtype="default")
            self.assertIn(PRELOAD_NODE, self.choose(model=model, **changes))
            self.end_job()
            self.assertFalse(self.has_chosen_model(), changes)
            self.assertFalse(self.state.switch.is_warm(self.state.preview.plan, self.GPU.name))

    def test_a_detailer_stops_no_loader(self):
        detailer = node("OtherDetailer", model=["model", 0], image=["decode", 0])
        self.assertEqual(self.choose(detailer=detailer, save=node("Save", images=["detailer", 0])), ALL_LOADERS)

    def test_a_gguf_file_loads(self):
        self.assertEqual(self.choose(model=node("UnetLoaderGGUF", unet_name="other.gguf")), ALL_LOADERS)

    def test_a_packs_loader_waits_until_a_worker_has_run_its_class(self):
        self.assertEqual(self.choose(model=packs_loader("first.safetensors")), OTHER_LOADERS)
        self.end_job()
        self.assertFalse(self.has_chosen_model())
        self.warm_up(model=packs_loader("first.safetensors"))
        self.assertEqual(self.choose(model=packs_loader("second.safetensors")), ALL_LOADERS)

    def test_a_loader_that_may_download_its_model_waits(self):
        self.warm_up(model=packs_loader("first.safetensors"))
        for name in ("absent.safetensors", "publisher/repository"):
            self.assertEqual(self.choose(model=packs_loader(name)), OTHER_LOADERS, name)
            self.end_job()

    def test_the_other_loaders_run_after_a_packs_loader_has_failed(self):
        self.warm_up(model=packs_loader("first.safetensors"))
        self.choose(model=packs_loader("second.safetensors"))
        self.end_job(node_error("it opens a connection"), "model")
        self.assertEqual(set(self.job.cut.prompt), OTHER_LOADERS)
        self.end_job(node_error("its file is damaged"), "clip")
        self.assertIsNone(self.job)
