# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later


import json
import threading
import time
import types
import unittest
import unittest.mock

import torch

import case
import comfy.model_management as mm
import server
from comfyui.cluster import late
from comfyui.split_model import remote


class Sampling(case.Connected):
    def test_equals_local(self):
        for name, cfg, positive, negative, batch in (
            ("cfg 1", 1.0, server.condition(), None, 1),
            ("cfg 3, one batch of both", 3.0, server.condition(), server.condition(seed=2), 1),
            ("cfg 3, texts of unlike lengths", 3.0, server.condition(9), server.condition(4, 2), 1),
            ("batch of 3, cfg 2", 2.0, server.condition(), server.condition(seed=2), 3),
            ("batch of 2, unlike lengths", 2.0, server.condition(9), server.condition(4, 2), 2),
            ("guidance 2", 1.0, server.condition(guidance=2.0), None, 1),
            (
                "references",
                1.0,
                server.condition(reference_latents=[torch.ones(1, 16, 4, 6), torch.zeros(1, 16, 8, 8)]),
                None,
                1,
            ),
        ):
            with self.subTest(name):
                got = self.sample(self.load(), cfg, positive, negative, batch=batch)
                want = case.local(positive, negative, cfg, batch=batch, dtype=torch.bfloat16)
                self.assertEqual(got.dtype, torch.float32)
                self.assertLess((got - want).abs().max() / want.abs().max(), 1e-6)

    def test_rows_are_single_forwards(self):
        self.sample(self.load(), 3.0, batch=2, steps=2)
        places = [(m["run"], m["step"], m["branch"]) for m, _ in self.server.forwards]
        self.assertEqual(len(places), 8)
        self.assertEqual(len(set(places)), 8, "a forward's place was used twice")
        self.assertEqual({p[1] for p in places}, {"0", "1"})
        self.assertEqual({tuple(t["x"].shape) for _, t in self.server.forwards}, {(1, 16, 8, 8)})
        self.assertEqual({t["timestep"].dtype for _, t in self.server.forwards}, {torch.float32})

    def test_branches(self):
        self.sample(self.load(), 3.0, server.condition(9), server.condition(4, 2), steps=1)
        self.assertEqual(
            sorted((m["branch"], t["context"].shape[1]) for m, t in self.server.forwards), [("0", 9), ("1", 4)]
        )

    def test_both_branches_in_flight(self):
        for name, negative in (("one batch", server.condition(seed=2)), ("unlike lengths", server.condition(4, 2))):
            with self.subTest(name):
                self.server.gate.clear()
                self.server.most = 0
                done = threading.Thread(
                    target=self.sample, args=(self.load(), 3.0, server.condition(), negative), kwargs={"steps": 1}
                )
                done.start()
                for _ in range(2):
                    self.assertTrue(self.server.entered.acquire(timeout=case.HANG_SECONDS), "only one forward came")
                self.server.gate.set()
                done.join(case.HANG_SECONDS)
                self.assertEqual(self.server.most, 2)

    def test_why_a_step_takes_long(self):
        said, told = [], threading.Event()

        def tell(text, node):
            said.append((text, node))
            if text.strip():
                told.set()

        shown = types.SimpleNamespace(instance=types.SimpleNamespace(last_node_id="7", send_progress_text=tell))
        patcher = self.load()
        self.sample(patcher, 1.0, steps=1)
        with (
            unittest.mock.patch.object(server, "PromptServer", shown, create=True),
            unittest.mock.patch.multiple(late, LONG_SECONDS=0.0, ASK_SECONDS=0.01),
        ):
            self.server.gate.clear()
            self.server.entered.acquire()  # the forward of the first run
            run = threading.Thread(target=lambda: self.sample(patcher, 1.0, steps=1))
            run.start()
            self.assertTrue(self.server.entered.acquire(timeout=case.HANG_SECONDS), "no forward came")
            for d in self.server.deployments.values():
                d.update(state="loading", message="node b lost, loading 1.2 GB on c, about 9 s")
            self.assertTrue(told.wait(case.HANG_SECONDS), "nothing was said")
            self.server.gate.set()
            run.join(case.HANG_SECONDS)
        self.assertEqual(said, [(" ", "7"), ("node b lost, loading 1.2 GB on c, about 9 s", "7"), (" ", "7")])

    def test_a_plan_that_failed_to_load_is_waited_out(self):
        patcher, there = self.load(), self.server.deployments["there"]
        there.update(state="failed", message="out of memory")
        with unittest.mock.patch("comfyui.cluster.cluster.FAILED_SECONDS", 0.0), self.refused("is failed: out of memory"):
            self.sample(patcher, steps=1)
        with unittest.mock.patch.object(patcher.remote.target, "_report", lambda *_: there.update(state="ready")):
            self.sample(patcher, steps=1)
        self.assertEqual(len(self.server.forwards), 1)

    def test_lost_member_is_told_once(self):
        said = []
        shown = types.SimpleNamespace(
            instance=types.SimpleNamespace(last_node_id="7", send_progress_text=lambda text, _: said.append(text))
        )
        patcher = self.load()
        told = {"delay": "node c lost", "numerics": "changed at step 1 (x/tokens2 → x)"}
        with (
            unittest.mock.patch.object(server, "PromptServer", shown, create=True),
            unittest.mock.patch.object(self.server, "told", told),
            self.assertLogs(late.log, "WARNING") as logged,
        ):
            self.sample(patcher, 3.0, steps=3)
        self.assertEqual(said, [" ", "step 1 took longer: node c lost\nnumerics: changed at step 1 (x/tokens2 → x)"])
        self.assertEqual(len(logged.records), 2)

    def test_conditioning_goes_once(self):
        self.sample(self.load(), 3.0, steps=4)
        self.assertEqual(len(self.server.blobs), 2)
        self.assertEqual(sum(m == "PUT" and "/blobs/" in path for m, path in self.server.requests), 2)
        self.assertFalse(any("context" in m for m, _ in self.server.forwards))

    def test_rows_wait_for_one_blob(self):
        patcher = self.load().clone()
        self.sample(patcher, batch=6, steps=1)
        self.assertEqual(sum(m == "PUT" and "/blobs/" in path for m, path in self.server.requests), 1)

    def test_dropped_blobs_go_again(self):
        patcher = self.load()
        self.sample(patcher, 1.0)
        self.server.blobs.clear()
        self.assertLess(
            (self.sample(patcher, 1.0) - case.local(server.condition(), dtype=torch.bfloat16)).abs().max(), 1e-5
        )

    def test_dtypes(self):
        patcher = self.load().clone()
        self.sample(patcher, steps=1)
        patcher.set_model_compute_dtype(torch.float32)
        got = self.sample(patcher)
        self.assertEqual([t["x"].dtype for _, t in self.server.forwards], [torch.bfloat16] + 3 * [torch.float32])
        self.assertLess((got - case.local(server.condition())).abs().max(), 1e-5)

    def test_frames_of_a_workload(self):
        """A picture's latent may have a dimension of time; a workload of its has no frames."""
        for latent, shape, want in (
            ({}, (1, 16, 8, 6), None),
            ({"frames": 1}, (1, 16, 1, 8, 6), None),
            ({"frames": 4}, (1, 16, 3, 8, 6), 9),
        ):
            model = types.SimpleNamespace(scale=(8, 4), info={"latent": latent})
            row = remote.Row({"x": torch.zeros(shape)}, {}, {}, 0, 0, 0)
            self.assertEqual(remote.RemoteModel.need(model, row, {}).get("frames"), want)

    def test_inputs_of_every_step(self):
        """What the model says to come with every step is in the forwards, the rest is sent once."""
        self.server.model["step_inputs"] = ["denoise_mask", "guides", "sample_sigmas", "blocks", "rate"]
        mask = torch.rand(1, 1, 8, 8, dtype=torch.bfloat16)
        extra = {"denoise_mask": mask, "guides": [{"strength": 0.5, "mask": None}], "rate": 24}
        patcher = self.load().clone()
        patcher.model_options["transformer_options"]["blocks"] = {3, 1}
        self.sample(patcher, positive=server.condition(extra=extra), steps=2)
        self.assertEqual(len(self.server.blobs), 1)
        self.assertEqual(len(self.server.forwards), 2)
        for _, t in self.server.forwards:
            self.assertTrue(torch.equal(t["denoise_mask"], mask))
            said = {k: t[k].tolist() for k in ("guides.0.strength", "sample_sigmas", "blocks", "rate")}
            self.assertEqual(
                said, {"guides.0.strength": [0.5], "sample_sigmas": [1, 0.5, 0], "blocks": [1, 3], "rate": [24]}
            )

    def test_latents_sampled_together(self):
        latents = {"x": torch.zeros(1, 2, 3, 2, 2), "x.1": torch.ones(1, 4, 5)}
        row = remote.Row({**latents, "timestep": torch.ones(1)}, {}, {}, 0, 0, 0)
        video, sound = row.parts(torch.arange(44.0).reshape(1, 1, 44))
        self.assertEqual((video.shape, sound.shape), (latents["x"].shape, latents["x.1"].shape))
        self.assertEqual(sound[0, 0].tolist(), [24, 25, 26, 27, 28])
        self.assertIsNone(row.parts(torch.zeros(1, 1, 24)), "an answer without the second")
        said = [{"name": "x.1", "words": ["batch", "", "steps"], "units": [1, 0, 2]}]
        model = types.SimpleNamespace(scale=(8, 4), info={"inputs": said})
        self.assertEqual(remote.RemoteModel.need(model, row, {})["steps"], 10)

    def test_reference_method(self):
        for name, want in (("offset", 0), ("index", 1), ("uxo", 2), ("uso", 2)):
            self.server.forwards.clear()
            self.sample(
                self.load(),
                positive=server.condition(reference_latents=[torch.ones(1, 16, 4, 6)], reference_latents_method=name),
                steps=1,
            )
            self.assertEqual(json.loads(self.server.forwards[0][0]["dims"]), {"ref_method": want})
        with self.refused("reference method upside"):
            self.sample(
                self.load(),
                positive=server.condition(
                    reference_latents=[torch.ones(1, 16, 4, 6)], reference_latents_method="upside"
                ),
                steps=1,
            )

    def test_inputs_without_use(self):
        self.server.model["unread"] = ["denoise_mask"]
        model = self.load().remote
        tensors, _ = model._inputs({"denoise_mask": torch.ones(1), "context": torch.ones(1, 2, 3)})
        self.assertEqual(set(tensors), {"context"})
        with self.assertRaisesRegex(Exception, "the input clip_fea"):
            model._inputs({"clip_fea": torch.ones(1)})

    def test_references_in_the_text(self):
        model = self.load().remote
        given = {"context": torch.ones(1, 9, 3), "guidance": torch.ones(1), "ref_latents": [torch.ones(1, 16, 4, 6)] * 2}
        _, dims = model._inputs({**given, "image_slots": [2, 9, 9]})
        self.assertEqual(dims, {"ref0_text_behind": 7, "ref1_text_behind": 0})
        for slots, want in (([10], "1 before row 10 of the text"), ([5, 4], "2 before row 4 of the text .supported: 5 to 9")):
            with self.assertRaisesRegex(Exception, "reference " + want):
                model._inputs({**given, "image_slots": slots})

    def test_controls_of_a_video(self):
        """VACE's strengths are a list of numbers for all rows of a batch."""
        self.server.model["inputs"] = [
            {"name": "vace_context", "words": ["batch", "controls", "", "frames"], "units": [1, 1, 0, 4]},
            {"name": "vace_strength", "words": ["controls"], "units": [1]},
            {"name": "reference_latent"},
        ]
        model = self.load().remote
        conditions = {
            "vace_context": torch.arange(2.0).reshape(2, 1, 1, 1, 1, 1).expand(2, 2, 96, 3, 4, 4),
            "vace_strength": [1.0, 0.5],
            "reference_latent": torch.ones(1, 16, 4, 4),
        }
        rows = model._rows([torch.zeros(2, 16, 3, 4, 4)], [torch.ones(2)], conditions, {})
        for i, row in enumerate(rows):
            self.assertEqual(row.conditions["vace_strength"].tolist(), [1.0, 0.5])
            self.assertEqual(row.conditions["vace_context"].unique().tolist(), [float(i)])
            words = model.need(row, {})
            self.assertEqual((words["controls"], words["reference_latent"]), (2, 1))

    def test_padded_text(self):
        """Padding is left out, or an input of its own where a model looks at it apart; a mask of floats stays."""
        text, mask = torch.arange(8.0).reshape(1, 4, 2), torch.tensor([[1, 1, 1, 0]])
        got = remote.unpadded({"context": text, "attention_mask": mask}, True)
        self.assertEqual({k: t.shape[1] for k, t in got.items()}, {"context": 3, "context_padding": 1})
        self.assertTrue(torch.equal(got["context_padding"], text[:, 3:]))
        self.assertEqual(set(remote.unpadded({"context": text, "attention_mask": mask}, False)), {"context"})
        self.assertEqual(remote.unpadded({"context": text, "attention_mask": torch.ones(1, 4).long()}, True), {"context": text})
        self.assertEqual(
            set(remote.unpadded({"context": text, "attention_mask": mask.float()}, True)), {"context", "attention_mask"}
        )
        self.server.model["inputs"] = [
            {"name": n} for n in ("context", "context_padding", "ref_latents.0", "guiding_frame_index")
        ]
        model = self.load().remote
        tensors, _ = model._inputs(
            {"context": text, "attention_mask": mask, "ref_latent": text, "guiding_frame_index": torch.zeros(1)}
        )
        self.assertEqual(set(tensors), {"context", "attention_mask", "ref_latents.0", "guiding_frame_index"})
        row = types.SimpleNamespace(
            x=torch.zeros(1, 16, 1, 4, 4),
            step={},
            conditions={**got, "guiding_frame_index": torch.zeros(1)},
        )
        words = model.need(row, {})
        self.assertEqual((words["text_tokens"], words["text_padding"], words["guiding_frame_index"]), (3, 1, 1))

    def test_references_without_a_method(self):
        """Some models make no use of them then."""
        given = {"ref_latents": [torch.ones(1, 16, 4, 6)], "context": torch.ones(1, 2, 3)}
        for asked, method, want in ((False, None, 1), (True, None, 0), (True, "index", 1)):
            self.server.model["references_asked"] = asked
            tensors, _ = self.load().remote._inputs(given | {"ref_latents_method": method})
            self.assertEqual(len([n for n in tensors if n.startswith("ref_latents.")]), want)

    def test_text_and_references_that_comfyui_has_worked_on(self):
        model = self.load().remote
        text, refs = torch.randn(1, 5, 8), [torch.randn(2, 16, 3, 4), torch.randn(1, 16, 2, 5)]
        states, cells = model.preprocess_conds(text, refs)
        tensors, _ = model._inputs(
            {"txt_states": states, "ref_states": cells, "ref_shapes": [t.shape[-2:] for t in refs]}
        )
        self.assertTrue(torch.equal(tensors["context"], text))
        for i, t in enumerate(refs):
            self.assertTrue(torch.equal(tensors[f"ref_latents.{i}"], t.expand(2, -1, -1, -1)))
        self.assertEqual(set(model._inputs({"txt_states": model.preprocess_conds(text)[0]})[0]), {"context"})

    def test_run_is_ended(self):
        self.sample(self.load(), steps=1)
        run = self.server.forwards[0][0]["run"]
        self.assertTrue(until(lambda: f"/v1/runs/{run}" in self.server.cancelled))
        self.assertIn("1 model call, ", self.cluster.last["there"])


class DisabledGuidance(case.Connected):
    """FluxDisableGuidance gives None: the model's embedding is left out."""

    def test_word(self):
        self.sample(self.load(), 2.0, server.condition(guidance=None), server.condition(seed=2), steps=1)
        said = {json.loads(m.get("dims", "{}")).get("without_guidance", 0): t for m, t in self.server.forwards}
        self.assertEqual(sorted(said), [0, 1])
        self.assertNotIn("guidance", said[1])
        self.assertIn("guidance", said[0])


class WithoutGuidance(case.Connected):
    model = server.model(guidance=False)

    def test_guidance_is_left_out(self):
        self.sample(self.load(), steps=1)
        self.assertNotIn("guidance", self.server.forwards[0][1])
        self.assertNotIn("dims", self.server.forwards[0][0])


@unittest.mock.patch("comfyui.comfy_internals.host.interrupt.POLL_SECONDS", None)  # the interrupt must wake the sampler
class Interrupt(case.Connected):
    def interrupt(self, negative):
        patcher, caught = self.load(), []

        def run():
            try:
                self.sample(patcher, 3.0, server.condition(), negative)
            except BaseException as e:  # ComfyUI's interrupt is no Exception in newer versions
                caught.append(e)

        self.server.gate.clear()
        sampler = threading.Thread(target=run)
        sampler.start()
        for _ in range(2):
            self.assertTrue(self.server.entered.acquire(timeout=case.HANG_SECONDS))
        mm.interrupt_current_processing()
        sampler.join(case.HANG_SECONDS)
        self.assertFalse(sampler.is_alive())
        self.assertIsInstance(caught[0], mm.InterruptProcessingException)
        self.assertEqual(self.server.flying, 2, "the sampler waited for an answer")
        self.server.gate.set()
        self.assertTrue(until(lambda: self.server.flying == 0))
        self.assertLess(
            (self.sample(patcher, 1.0) - case.local(server.condition(), dtype=torch.bfloat16)).abs().max(),
            1e-5,
            "the run after an interrupt",
        )

    def test_in_the_middle_of_a_step(self):
        self.interrupt(server.condition(seed=2))

    def test_unlike_lengths(self):
        self.interrupt(server.condition(4, 2))


class Faults(case.Connected):
    """Answers that are none."""

    def fails(self, fault, *parts):
        self.server.fault = fault
        with self.refused("deployment there, step 1", *parts):
            self.sample(self.load())
        self.server.fault = None
        self.assertLess(
            (self.sample(self.load()) - case.local(server.condition(), dtype=torch.bfloat16)).abs().max(),
            1e-5,
            "the run after a fault",
        )

    def test_truncated(self):
        def cut(h, m):
            h.reply(200, b"\x10\0\0", "application/octet-stream", length=5000)
            h.close_connection = True

        with unittest.mock.patch("comfyui.split_model.forwards.runs.PATIENCE_SECONDS", 0.2):
            self.fails(cut, "was cut off", "queue the prompt again")

    def test_no_safetensors(self):
        self.fails(lambda h, m: h.reply(200, b"<html>proxy</html>"), "not in safetensors format")

    def test_wrong_shape(self):
        from comfyui import wire

        for out in ({"out": torch.zeros(1, 16, 4, 4)}, {"out": torch.zeros(1, 16, 8, 8)}, {"other": torch.zeros(1)}):
            self.fails(lambda h, m, out=out: h.reply(200, bytes(wire.pack(out))), "the answer's out is")

    def test_500_without_explanation(self):
        self.fails(lambda h, m: h.reply(500, b"oops"), "status 500")

    def test_error_with_words(self):
        self.fails(
            lambda h, m: h.fail(409, "conflict", "node b was lost and nothing else fits: 5.1 GB short"),
            "node b was lost",
            "5.1 GB short",
        )

    def test_once_busy(self):
        self.server.fault = lambda h, m: (h.fail(429, "busy", "64 forwards are under way"), True)[1]
        self.assertLess(
            (self.sample(self.load()) - case.local(server.condition(), dtype=torch.bfloat16)).abs().max(), 1e-5
        )

    def test_once_away(self):
        self.server.fault = lambda h, m: (h.fail(503, "unavailable", "the coordinator stops"), True)[1]
        self.assertLess(
            (self.sample(self.load()) - case.local(server.condition(), dtype=torch.bfloat16)).abs().max(), 1e-5
        )

    def test_patience_begins_with_the_loss(self):
        """A forward that took longer than that is asked for again all the same."""

        now = [time.monotonic()]

        def late(h, m):
            now[0] += 60
            h.fail(503, "unavailable", "the coordinator is being stopped")
            return True

        self.server.fault = late
        with unittest.mock.patch("comfyui.cluster.client.time", types.SimpleNamespace(monotonic=lambda: now[0])):
            self.sample(self.load(), steps=1)

    def test_lost_in_the_middle(self):
        patcher = self.load()
        with (
            unittest.mock.patch("comfyui.split_model.forwards.runs.PATIENCE_SECONDS", 0.3),
            self.refused("deployment there, step 3", "does not answer", "queue the prompt again"),
        ):
            self.sample(patcher, callback=lambda i, x: self.server.close() if i == 1 else None)

    def test_slow(self):
        ended = threading.Event()
        self.addCleanup(ended.set)

        def stall(h, m):
            h.reply(200, b"\x10", "application/octet-stream", length=5000)
            h.wfile.flush()
            ended.wait(60)
            h.close_connection = True

        patcher = self.load()
        self.server.fault = stall
        with (
            unittest.mock.patch("comfyui.split_model.forwards.runs.SILENCE_SECONDS", 0.0),
            unittest.mock.patch("comfyui.split_model.forwards.runs.DEADLINE_SECONDS", 0.5),
            unittest.mock.patch("comfyui.split_model.forwards.runs.PATIENCE_SECONDS", 0.0),
        ):
            with self.refused("deployment there, step 1", "(timed out|deadline)"):
                self.sample(patcher)


def until(condition, seconds=case.HANG_SECONDS):
    end = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > end:
            return False
        time.sleep(0.01)
    return True
