# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Every state of the first PC's tab. Each is played against the real core, and read through sidebar.describe.

test_tab_view.py checks the views, and real/tab_states.mjs draws them. As a program, it prints them as JSON.
"""

import contextlib
import dataclasses
import json
import os
import pathlib
import sys
import tempfile
from unittest import mock

if __name__ == "__main__":
    HERE = os.path.dirname(os.path.abspath(__file__))
    sys.path[:0] = [HERE, os.path.join(HERE, "double"), os.path.dirname(os.path.dirname(HERE))]
    USER_FOLDER = tempfile.TemporaryDirectory()
    os.environ["DISTORCH_TEST_USER"] = USER_FOLDER.name

import build_scenes
from scripted import KERNEL_ERROR, STEPS, SWITCH_ON, Script, make_gpu

from comfyui.checks import state as checks_state
from comfyui.checks import status, store, workflow_results
from comfyui.checks.workflow_measures import Times
from comfyui.cluster import connection
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.comfy_internals.host import bundle, user_settings
from comfyui.errors import ClusterError
from comfyui.executor import installation
from comfyui.executor import state as executor_state
from comfyui.gain import queues
from comfyui.scheduler import actions, events
from comfyui.scheduler.gpus import SWITCHED_OFF, Household, find_node
from comfyui.scheduler.options import Imports, Settings
from comfyui.scheduler.records import File
from comfyui.scheduler.retries import backoffs, failures
from comfyui.scheduler.timing.pace import Pace
from comfyui.scheduler.view import overview
from comfyui.scheduler.view.activities import Copy
from comfyui.scheduler.workers.job import Phase
from comfyui.setup.readiness_screen import apply_readiness
from comfyui.sidebar import sidebar
from comfyui.workers import settings

MARKUP = "<img src=x onerror=alert(1)>\u202e"
LONG_NAME = f"{MARKUP}{'W' * 80}"
LONG_ERROR = f"{MARKUP} {'W' * 200} {'deployment comfyui-setup-m4-a6006f could not copy it: ' * 40}"[:2000]
MODELS = {"den": "NVIDIA GeForce RTX 3090", "attic": "NVIDIA GeForce RTX 4070", "loft": "NVIDIA GeForce RTX 3060"}
# The setup manager's tests write its real screens to this file.
SCREENS = json.loads((pathlib.Path(__file__).parents[2] / "cmd/internal/setup/flow/testdata/screens.json").read_bytes())
STATES = {}


def state(script):
    STATES[script.__name__.replace("_", "-")] = script
    return script


def make_machine(name):
    memory = {"name": MODELS.get(name, LONG_NAME), "total_bytes": 12 << 30, "free_bytes": 5 << 30, "owners": []}
    return {"name": name, "state": "ready", "memories": [memory]}


class Scene(Script):
    """den has ComfyUI. attic and loft have one GPU each. The fields stand for the parts outside the core."""

    SETTINGS = SWITCH_ON

    def __init__(self):
        super().__init__()
        self.setUp()
        self.set_gpus("attic", "loft")
        self.copies = ()
        self.checks = []
        self.unknown_entries = []
        self.last_queue = queues.Summary(8, 74.0, {queues.COMFYUI: 4.0, "attic": 3.0, "loft": 1.0}, 152.0, "")
        self.results = workflow_results.Results(mock.Mock(client_id=None))
        self.patches = []

    def set_gpus(self, *names):
        gpus = (make_gpu(name, key=name, model=MODELS.get(name, MODELS["loft"])) for name in names)
        self.household = Household(tuple(gpus))
        self.machines = {node: make_machine(node) for node in ("den", *map(find_node, names))}

    def change_gpu(self, name, **fields):
        gpus = (dataclasses.replace(gpu, **fields) if gpu.name == name else gpu for gpu in self.household.gpus)
        self.household = dataclasses.replace(self.household, gpus=tuple(gpus))
        self.tick()

    def add_problem(self, name, condition, **problem):
        self.machines[name] |= {"condition": condition, "problems": [{"severity": "warning", **problem}]}

    def list_jobs(self):
        return [child.job for child in self.state.pool.children.values() if child.job]

    def step_all(self, steps, is_here=True):
        """Makes steps of 9 s on every GPU that has work."""
        for value in steps:
            self.now += 9
            if is_here:
                self.post(events.StepMade("sampler", value, len(STEPS)))
            for job in self.list_jobs():
                self.post(events.JobStepped(job.id, "sampler", value, len(STEPS)))
            self.tick()

    def finish_jobs(self):
        while jobs := self.list_jobs():
            self.step_all(STEPS, is_here=False)
            for job in jobs:
                self.report(events.JobEnded(job.id, None, "sampler"))
            self.make_ready()

    def settle(self):
        """Runs one prompt, lets the other GPUs warm up, and opens a workflow."""
        self.begin(self.prompt(99), "99")
        self.step_all(STEPS)
        self.end()
        for _ in self.household.gpus:
            self.tick()
            self.make_ready()
            self.finish_jobs()
        self.expect(100)

    def start_queue(self, count):
        self.start(self.prompts(count))
        for _ in self.household.gpus:
            self.make_ready()
        self.step_all((1, 2, 3))

    def fail(self, failure, gpu):
        work = backoffs.identify_work(self.state.latest.plan, gpu) if gpu else backoffs.CHILD
        self.state.count_failure(work, failure)

    def publish_check(self, **fields):
        rows = [workflow_results.Row("ComfyUI alone", Times(1, 30, 2))]
        rows.append(workflow_results.Row("attic", Times(9, 36, 2), **{"visibility": "slightly_visible", **fields}))
        self.results.publish(workflow_results.Result("1", 0.0, rows=rows))

    def describe_lookahead(self):
        texts = overview.Texts(self.copies, find_label=lambda item: "a lighthouse in a storm")
        content = self.query(lambda state: overview.describe(state, texts))
        return {**content, "checks": self.checks, "unknown_entries": self.unknown_entries}

    def read_tab_parts(self):
        """Returns the view and the setup's screen as the browser gets them."""
        cluster = mock.Mock(last_image=None)
        cluster.client().get.return_value = {"machines": list(self.machines.values()), "models": []}
        installed = installation.Installation()
        installed.hooks = mock.Mock(**{"dispatcher.describe": self.describe_lookahead, "queues.last": self.last_queue})
        installed.hooks.smoke_test = mock.Mock(is_running=False, describe_failure=lambda: "")
        stored = {
            "distorch.useOtherPCs": self.settings.uses_other_gpus,
            "distorch.prepareNext": self.settings.prepares_next,
        }
        with contextlib.ExitStack() as stack:
            for patch in (
                mock.patch.object(connection, "given", lambda: True),
                mock.patch.object(connection, "is_managed", lambda: True),
                mock.patch.object(endpoint_state.machine, "is_local", lambda machine: machine["name"] == "den"),
                mock.patch.object(executor_state, "installation", installed),
                mock.patch.object(checks_state, "results", self.results),
                mock.patch.object(user_settings, "read", lambda: stored),
                mock.patch.object(settings, "has_cache", lambda: True),
                *(make(cluster) for make in self.patches),
            ):
                stack.enter_context(patch)
            view = sidebar.describe(cluster)["view"]
            screen = SCREENS["first-ready" if len(view["rows"]) > 1 else "first-alone"]
            screen = apply_readiness(screen, lambda: installed.describe()["readiness"])
        return json.loads(json.dumps({"view": view, "screen": screen}))


@state
def no_other_gpu(scene):
    scene.set_gpus()
    scene.last_queue = None
    scene.tick()


@state
def just_paired(scene):
    scene.PASSES_READINESS = False
    scene.set_gpus("attic")
    scene.machines["loft"] = {"name": "loft", "state": "measuring", "memories": []}
    scene.last_queue = None
    scene.tick()


@state
def ready(scene):
    scene.settle()
    scene.publish_check()


@state
def queue(scene):
    scene.settle()
    scene.start_queue(7)


@state
def queue_on_four_gpus(scene):
    scene.set_gpus("attic", "den/cuda:1", "loft")
    scene.change_gpu("den/cuda:1", is_local=True, uuid="second", accepts_guests=False)
    scene.settle()
    scene.start_queue(7)


@state
def short_queue(scene):
    scene.settle()
    scene.start_queue(1)


@state
def finished_early(scene):
    short_queue(scene)
    scene.post(events.JobStepped(scene.job.id, "sampler", len(STEPS), len(STEPS)))
    scene.end_job()


@state
def copying(scene):
    scene.last_queue = None
    scene.start_queue(7)
    for job in scene.list_jobs():
        job.pace = Pace(scene.now)
        job.phase = Phase.STARTING
    scene.copies = (Copy("attic", 5_100_000_000, 11_900_000_000, 130.0),)


@state
def warming_up(scene):
    scene.run_alone()
    scene.make_ready()
    scene.step_all((1, 2, 3), is_here=False)


@state
def preparing_next(scene):
    scene.settle()
    scene.configure(prepares_next=True)
    scene.expect(101)
    scene.step_all((1, 2), is_here=False)


@state
def next_is_ready(scene):
    preparing_next(scene)
    scene.finish_jobs()


@state
def on_chosen_gpu(scene):
    scene.settle()
    scene.configure(route="attic")
    scene.take_prompt(scene.prompt(1), "1")
    scene.report(events.TurnReached())
    scene.step_all((1,), is_here=False)
    scene.post(events.TurnPlaced(scene.ask(events.TurnReached(), actions.Decision).job, is_delegated=True))
    scene.step_all((2,), is_here=False)


@state
def together_starting(scene):
    scene.settle()
    scene.configure(route="together")
    scene.take_prompt(scene.prompt(1), "1")


@state
def together(scene):
    together_starting(scene)
    for value in (1, 2):  # The coordinator has left loft out.
        scene.now += 9
        scene.report(events.StepMade("sampler", value, len(STEPS), gpus=["attic", "den"]))


@state
def together_untested(scene):
    """attic's worker has passed its test, but the agent would compute."""
    scene.set_gpus("attic")
    scene.settle()
    scene.configure(route="together")
    scene.tick()


@state
def frozen_worker(scene):
    """attic's agent answers, but its forwards do not end."""
    scene.settle()
    scene.configure(route="attic")
    scene.take_prompt(scene.prompt(1), "1")
    scene.post(events.TurnPlaced(None, "attic", is_delegated=True))
    scene.step_all((1, 2))
    scene.now += 120


@state
def frozen_agent(scene):
    on_chosen_gpu(scene)
    scene.machines["attic"]["state"] = "unresponsive"


@state
def switch_off(scene):
    scene.configure(uses_other_gpus=False)
    scene.household = Household()
    scene.last_queue = None
    scene.tick()


@state
def distorch_loaders(scene):
    scene.SETTINGS = scene.settings = Settings()
    scene.begin(scene.prompt(1), "1")
    scene.step_all((1, 2))


@state
def no_worker(scene):
    scene.set_gpus("attic")
    scene.change_gpu("attic", accepts_guests=False)
    scene.settle()


@state
def gpu_off(scene):
    scene.settle()
    scene.change_gpu("loft", is_on=False, absence=SWITCHED_OFF)


@state
def gpu_left_out(scene):
    scene.set_gpus("den/cuda:1", "den/xpu:0")
    scene.change_gpu("den/cuda:1", is_local=True, absence="the running workflow uses it")
    scene.change_gpu("den/xpu:0", is_local=True, is_on=False, absence="it is an integrated GPU", model="Intel UHD 770")


@state
def setting_off(scene):
    scene.settle()
    scene.configure(samples_ahead=False)
    scene.tick()


@state
def route_here(scene):
    scene.settle()
    scene.configure(route="here")
    scene.start_queue(7)


@state
def paused(scene):
    scene.settle()
    scene.configure(route="attic")
    scene.add_problem("attic", "paused", check="pause", subject="owner", text="attic was paused by its owner.")
    scene.add_problem("loft", "paused", check="pause", subject="gpu_busy", text="loft is paused: a game uses its GPU.")
    for name in ("attic", "loft"):
        scene.change_gpu(name, absence="its PC is paused")


@state
def not_connected(scene):
    scene.settle()
    scene.set_gpus("attic")
    scene.machines["loft"] = {"name": "loft", "state": "missing", "memories": []}
    scene.tick()


@state
def other_version(scene):
    scene.settle()
    text = "attic speaks protocol 1, but the coordinator speaks protocol 2, so they do not work together."
    scene.add_problem("attic", "other_protocol", check="protocol", text=text)
    scene.change_gpu("attic", absence="its PC has another version of distorch")


@state
def unreachable(scene):
    scene.settle()
    scene.add_problem("attic", "unreachable", check="port", text="attic does not answer on port 7800.")
    scene.change_gpu("attic", absence="the coordinator cannot reach its PC")


@state
def gpu_full(scene):
    scene.settle()
    text = "other programs hold 9 GiB of the GPU cuda:0 on attic."
    scene.add_problem("attic", "", check="full_gpu", text=text, fix="Close the programs that use the GPU on attic.")
    scene.change_gpu("attic", is_full=True)


@state
def copy_failed(scene):
    scene.settle()
    scene.copies = (Copy("attic", 1, 10, 0.0, "attic could not copy the model", "no space left on device"),)


@state
def job_failed(scene):
    scene.settle()
    scene.fail(KERNEL_ERROR, "attic")


@state
def helper_crashed(scene):
    scene.settle()
    scene.fail(failures.Failure(failures.PROCESS, "the child process crashes", "exit code -11"), "")


@state
def check_failed(scene):
    scene.settle()
    outcome = store.Outcome(
        scene.household.gpus[0].identity, "flux1-dev.safetensors", "", "automatic", False, None, 0.0
    )
    scene.checks = [status.describe_gpu("attic", [outcome], (), {}, True)]
    scene.household = dataclasses.replace(scene.household, excluded=("attic",))
    scene.tick()


@state
def checking(scene):
    scene.settle()
    scene.results.publish(workflow_results.Result("1", 0.0, activity="Repeating it on attic…"))


@state
def made_slower(scene):
    scene.settle()
    scene.last_queue = queues.Summary(4, 61.0, {queues.COMFYUI: 3.0, "attic": 1.0}, 48.0, "")
    for _ in range(3):
        scene.state.switch.record_times(scene.state.latest.plan, 61.0, 48.0)
        scene.state.switch.end_queue()


@state
def notices(scene):
    scene.settle()
    scene.last_queue = queues.Summary(8, 74.0, {queues.COMFYUI: 8.0}, None, "ComfyUI computed every prompt itself")
    scene.add_problem("attic", "", check="link", text="attic has a slow link to den (94 Mbit/s).")
    scene.add_problem("den", "", check="address", severity="note", text="den changed its address.")
    scene.unknown_entries = ['"mypromptstyler"', "comfyui-gguf/"]
    scene.state.imports = Imports(skipped=("some-pack",), gaps=("write",))
    scene.state.settings = dataclasses.replace(scene.state.settings, declined_packs=frozenset({"some-pack"}))


@state
def pack_question(scene):
    scene.settle()
    scene.state.imports = Imports(skipped=("some-pack", MARKUP), gaps=("write",))


@state
def prompt_waits(scene):
    not_connected(scene)
    text = "Waiting for loft, which has flux1-dev.safetensors."
    scene.patches.append(lambda _: mock.patch.object(endpoint_state.waiter, "describe", lambda: text))


@state
def no_cache(scene):
    scene.tick()
    scene.patches.append(lambda _: mock.patch.object(settings, "has_cache", lambda: False))


@state
def cluster_error(scene):
    scene.patches.append(lambda cluster: mock.patch.object(cluster, "client", side_effect=ClusterError(LONG_ERROR)))


@state
def no_connection(scene):
    """This is also the view of a PC that shares its GPU."""
    scene.patches.append(lambda _: mock.patch.multiple(connection, given=lambda: False, is_managed=lambda: False))
    scene.patches.append(lambda _: mock.patch.object(bundle, "is_set_up_in_tab", lambda: True))


@state
def eight_gpus(scene):
    scene.set_gpus(*(f"{node}/cuda:{index}" for node in ("attic", "loft") for index in range(4)))
    scene.settle()
    scene.start_queue(6)
    scene.last_queue = queues.Summary(16, 74.0, dict.fromkeys(scene.household.others, 2.0), 452.0, "")


@state
def past_prompts(scene):
    scene.settle()
    long_file = File(f"{MARKUP} a lighthouse in a storm & more_00012_.png", "a/b")
    for index, (gpus, files, is_success) in enumerate(
        (
            (("attic",), (File("clip_00001_.mp4"),), True),
            (("attic",), (), False),
            (("this GPU", "workstation-in-the-basement/cuda:1"), (long_file,), True),
            (("this GPU", "attic"), (File("ComfyUI_00013_.png"), File("ComfyUI_00014_.png")), True),
        )
    ):
        fields = {"gpus": gpus, "files": files, "has_succeeded": is_success, "unix_time": 1.8e9 + 40 * index}
        record = scene.state.records.recent[0]._replace(id=str(index), reason="it was sampled ahead", **fields)
        warning = "this image may differ from the earlier one, which loft made" if index == 2 else ""
        scene.state.records.add(record._replace(warning=warning), ())


@state
def long_texts(scene):
    scene.set_gpus(LONG_NAME, f"2{LONG_NAME}")
    scene.change_gpu(LONG_NAME, model=LONG_NAME)
    scene.settle()
    scene.configure(route=f"2{LONG_NAME}")
    scene.tick()
    scene.fail(failures.Failure("copy", f"{LONG_NAME} could not copy the model", LONG_ERROR, (LONG_ERROR,)), LONG_NAME)
    scene.add_problem(LONG_NAME, "", check="other", text=LONG_ERROR, fix=LONG_ERROR)
    scene.last_queue = queues.Summary(2, 9.0, {LONG_NAME: 2.0}, None, LONG_ERROR)
    scene.unknown_entries = [LONG_NAME] * 50
    scene.publish_check(problem=LONG_ERROR)


def play(name):
    scene = Scene()
    STATES[name](scene)
    return scene.read_tab_parts()


if __name__ == "__main__":
    scenes = {name: play(name) for name in STATES}
    json.dump(scenes | build_scenes.list_scenes(scenes), sys.stdout)
