# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The record of where each prompt ran, and why."""

from scripted import SECOND_GPU, Script

from comfyui.executor.prompt_record import describe_sampling, list_files
from comfyui.scheduler import events, recording
from comfyui.scheduler.placement.routes import Engine
from comfyui.scheduler.records import File
from comfyui.scheduler.view import route_view


class Records(Script):
    GPU = SECOND_GPU

    def list_records(self):
        return [f"{record['machine']}: {record['reason']}" for record in self.read_tab()["records"]]

    def test_each_prompt_of_a_queue(self):
        self.warm_up()
        self.start(self.prompts(4))
        self.step(there=True)
        self.end_job()
        self.begin_next()
        self.begin_next(has_hits=True)
        self.step()
        self.begin_next()
        self.post(events.Noted("its model was replaced"))
        self.begin_next()
        expected = [
            ": no other GPU is ready",
            ": no other route would make one image clearly faster",
            "attic: it was sampled ahead",
            ": the other GPUs had other prompts to sample",
            ": its model was replaced",
        ]
        self.assertEqual(self.list_records(), expected)

    def test_a_prompt_that_was_sampled_ahead_has_its_jobs_time(self):
        self.warm_up()
        self.start(self.prompts(1))
        self.step(there=True)
        self.end_job()
        self.begin_next()
        self.now += 0.25
        self.end(has_hits=True)
        record = self.read_tab()["records"][-1]
        self.assertEqual((record["machine"], record["seconds"], record["work_seconds"]), ("attic", 0.25, 4.0))

    def test_the_line_the_list_and_the_history_agree(self):
        self.warm_up()
        self.start(self.prompts(1))
        self.step(there=True)
        self.end_job()
        self.begin_next()
        self.post(events.SamplingEnded("sampler", "attic", Engine.COMFYUI))
        self.post(events.SamplerTimed("sampler", 4.0, ("attic",), "Flux, 4 steps", 7.0))
        line = describe_sampling(recording.find_sampling(self.state, "sampler"))
        self.assertEqual(line, "Made on attic in 4 s, before its turn")
        self.end(has_hits=True, files=(File("private.png"), File("b.png")), unix_time=1e9)
        record = self.read_tab()["records"][-1]
        shown = record["gpus"], record["file"]["filename"], record["file_count"], record["unix_time"]
        self.assertEqual(shown, (["attic"], "private.png", 2, 1e9))
        samplers = {"sampler": {"route": "elsewhere", "gpus": ["attic"], "engine": "comfyui"}}
        self.assertEqual(route_view.describe_history(self.state, "1"), {"samplers": samplers, "warning": ""})
        sampling = self.state.records.find("1").samplings["sampler"]
        self.assertEqual((sampling.work, sampling.alone_seconds), ("Flux, 4 steps", 7.0))
        self.assertNotIn("private", str(self.state.records.find("1").describe()), "a report has these fields")

    def test_a_cancelled_prompt_has_the_gpu_of_its_job(self):
        self.warm_up()
        for has_run_sampler in (True, False):
            self.start(self.prompts(1, first_seed=1 + has_run_sampler))
            self.step((1, 2, 3), there=True)
            self.begin_next()
            self.end(is_success=False, has_run_sampler=has_run_sampler)
            record = self.read_tab()["records"][-1]
            self.assertEqual((record["machine"], record["gpus"]), ("attic", ["attic"]))
            self.end_job()

    def test_a_prompt_has_its_saved_files_or_else_its_previews(self):
        preview = {"images": [{"filename": "a.png", "subfolder": "", "type": "temp"}]}
        saved = {"gifs": [{"filename": "b.mp4", "subfolder": "video", "type": "output", "format": "h264"}]}
        odd = {"text": ["a"], "count": 1, "images": [None, {"filename": ["c.png"], "type": "output"}, {}]}
        self.assertEqual(list_files({"1": preview, "2": odd, "3": saved, "4": None}), (File("b.mp4", "video"),))
        self.assertEqual(list_files({"1": preview, "2": odd}), (File("a.png", "", "temp"),))

    def test_the_open_workflow_would_join_a_waiting_queue(self):
        self.warm_up()
        self.start(self.prompts(3))
        self.expect(50)
        self.assertEqual(self.read_tab()["route"]["next"]["headline"], "Runs on the next free GPU")

    def test_a_gpu_is_not_ready_while_its_child_starts_again(self):
        self.warm_up()
        for changes in ({"uses_other_gpus": False}, {"route": "here"}):
            self.configure(**changes)
            for seconds in (1, 600, 1):
                self.wait(seconds)
            self.assertEqual(len(self.state.pool), 0)
            self.configure()
            self.tick()
            self.assertRegex(self.read_readiness(), "^waiting: Waiting for distorch's child process")
            self.make_ready()
            self.assertRegex(self.read_readiness(), "^ready")

    def test_last_prompt_has_the_reason_that_the_tab_gave(self):
        self.enqueue(self.prompts(1))
        self.begin(self.prompt(0))
        self.tick()
        self.begin_next()
        self.end()
        self.assertIn("distorch is still starting", self.list_records()[-1])

    def test_prompt_with_the_switch_off(self):
        self.configure(uses_other_gpus=False)
        self.begin(self.prompt(0))
        self.end(is_success=False)
        self.assertEqual(self.list_records(), [": the switch Use my other GPUs is off"])
