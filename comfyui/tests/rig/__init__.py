# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Two PCs: the double of ComfyUI with the pack, its confined children, a real coordinator and two real agents.

By default, the route is Automatic, and the other PC computes in a guest child.

No outcome depends on the machine's speed. The dispatcher reads a virtual clock, on which only ComfyUI's own steps
take time, and samplers stop at the gates that a test closes (double/script.py). While a prompt waits before its first
step, the clock stands still, so the other PC is forecast to finish each later prompt in time.
"""

import atexit
import contextlib
import functools
import json
import os
import pathlib
import shutil
import subprocess
import tempfile
from unittest import mock

import script
import sources
import test_cluster

from comfyui.setup import switch

from . import workflows
from .comfyui import PYTHON, ComfyUI

TESTS = pathlib.Path(__file__).resolve().parents[1]
THIS_PC = "den"
OTHER_PC = "attic"
SECOND_GPU = "den/cuda:1"
NEW_SETUP = {switch.USE_OTHER_PCS: True, **switch.NEW_SETUP_VALUES}  # Automatic, with jobs.
# Other GPUs take no virtual time, so their speed must not move single images. tests/simulation covers that choice.
SWITCH_ON = {**NEW_SETUP, "distorch.shareSingleImages": False}
WITHOUT_WORKERS = {**SWITCH_ON, "distorch.directJobs": False}  # Other GPUs then compute only split models.


def replace_text(path, old, new):
    text = path.read_text(encoding="utf-8")
    assert old in text, f"{path} no longer has {old!r}"
    path.write_text(text.replace(old, new), encoding="utf-8")


@functools.cache
def prepare_template():
    """Returns a folder with the double and the pack, and with bytecode as a user's ComfyUI has it.

    Otherwise each ComfyUI and each child would compile the pack. A copy keeps the files' times, and so valid bytecode.
    The checkout keeps the bytecode for the next run. A file with a warning gets none, which would hide the warning.
    """
    files = [*sources.list_files(), TESTS / "double"]
    subprocess.run([PYTHON, "-W", "error::SyntaxWarning", "-m", "compileall", "-q", *files], check=True)
    folder = pathlib.Path(tempfile.mkdtemp(prefix="distorch-template-"))
    atexit.register(shutil.rmtree, folder)
    unused = shutil.ignore_patterns("tests", "example_workflows", "*.pyc.*")  # Another run may be writing bytecode.
    shutil.copytree(TESTS / "double", folder / "ComfyUI", ignore=unused)
    shutil.copytree(TESTS.parent, folder / "ComfyUI" / "custom_nodes" / "distorch", ignore=unused)
    return folder / "ComfyUI"


class Cluster(test_cluster.Cluster):
    """Its agents read ComfyUI's own folder of models."""

    names = THIS_PC, OTHER_PC

    def __init__(self, models, guest_command, gates, other_models, allows_guests):
        """The other PC starts its guest children with a command. They stop at ComfyUI's gates."""
        self._allows_guests = allows_guests
        self._gates = gates
        self._other_models = other_models
        self._shared_models = models
        self._guest_command = list(map(str, guest_command))
        super().__init__()

    def run(self, name, *args):
        variables = {}
        if name == OTHER_PC:
            variables["DISTORCH_AGENT_DIRECT_JOBS_COMMAND"] = json.dumps(self._guest_command)
            variables["DISTORCH_AGENT_DIRECT_JOBS_CLIENTS"] = "tests" if self._allows_guests else ""
            variables[script.GATES_VARIABLE] = str(self._gates)
            variables.update(RIG_IS_OTHER_PC="1", OMP_NUM_THREADS="1")
            args = [f"{arg},{self._other_models}" if arg == self.models else arg for arg in args]
        with mock.patch.dict(os.environ, variables):
            return super().run(name, *args)

    def write_models(self):
        pathlib.Path(self.models).rmdir()
        pathlib.Path(self.models).symlink_to(self._shared_models)

    def list_ready(self):
        return {node["name"] for node in json.loads(self.tell("nodes", "-o", "json"))}

    def can_call(self, name):
        """The coordinator lists a restarted agent up to 250 ms before it has redialled that agent."""
        command = [test_cluster.BIN, "models", "copies", "--node", name, "-o", "json"]
        command += ["--data-dir", self.data, "--coordinator", self.address]
        answer = subprocess.run(command, check=False, capture_output=True, timeout=120)
        return answer.returncode == 0 and name.encode() not in answer.stderr  # It names nodes that do not answer.

    def kill_agent(self, name):
        self.agents[name].kill()
        self.agents[name].wait()

    def restart_agent(self, name):
        self.agents[name] = self.run(name, *self.agents[name].args[1:-2])  # run adds the program and --ready-file


class Rig:
    def __init__(
        self,
        packs=(),
        flags=("--cache-classic",),
        settings=SWITCH_ON,
        has_two_gpus=False,
        allows_guests=True,
        variables=(),
        edits=(),
    ):
        """packs are further files or folders for custom_nodes. Call close at the end.

        variables are for ComfyUI's process. Each edit has a path below ComfyUI's folder, a text and its replacement.

        With has_two_gpus, the only helper is a second GPU of this PC, which a child pretends to open.
        Otherwise the other PC starts guest children from the same ComfyUI, if its owner allows them.
        """
        self.helper = SECOND_GPU if has_two_gpus else OTHER_PC
        with contextlib.ExitStack() as self._stack:
            self.folder = pathlib.Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="distorch-rig-")))
            self.root = self.folder / "ComfyUI"
            self.models = self.root / "models"
            self.other_models = self.folder / "attic-models"  # Only the other PC has these.
            self.other_models.mkdir()
            self.settings_file = self.folder / "user" / "user" / "default" / "comfy.settings.json"
            self._flags = flags
            self._install([*(TESTS / "rig" / "packs").glob("*.py"), *map(pathlib.Path, packs)])
            for path, old, new in edits:
                replace_text(self.root / path, old, new)
            self.write_settings(settings)
            program = self.root / "custom_nodes" / "distorch" / "lookahead" / "child" / "program.py"
            command = [PYTHON, "-B", program, "--guest", self.folder / "user" / "user" / "distorch-guest.json"]
            gates = self.folder / "user" / "gates"
            self.cluster = Cluster(self.models, command, gates, self.other_models, allows_guests)
            self._stack.callback(self.cluster.close)
            self._variables = dict(variables, DISTORCH_CONNECTION=self.cluster.line, DISTORCH_LOCAL_NODES=THIS_PC)
            self._variables["RIG_HAS_TWO_GPUS"] = "1" if has_two_gpus else ""
            self._start_own()
            self._stack = self._stack.pop_all()

    def close(self):
        self._stack.close()

    def restart_comfyui(self):
        self.comfyui.process.stop()
        self._start_own()

    def _start_own(self):
        self.comfyui = self._start("user", [], self._variables)
        self.comfyui.guest_folder = pathlib.Path(self.cluster.dir, OTHER_PC)

    @functools.cached_property
    def alone(self):
        """A second ComfyUI with the same models and other packs, but without distorch."""
        return self._start("alone", ["--disable-all-custom-nodes", "--whitelist-custom-nodes", *self._packs], {})

    def _install(self, packs):
        shutil.copytree(prepare_template(), self.root)
        custom_nodes = self.root / "custom_nodes"
        for pack in packs:
            (shutil.copytree if pack.is_dir() else shutil.copy)(pack, custom_nodes / pack.name)
        self._packs = [pack.name for pack in packs if pack.name != "probe.py"]
        workflows.write_model(self.models / "diffusion_models" / workflows.MODEL)
        workflows.write_lora(self.models / "loras" / workflows.LORA)

    def _start(self, name, flags, variables):
        comfyui = ComfyUI(self.root, self.folder / name, [*self._flags, *flags], variables)
        self._stack.callback(comfyui.process.stop)
        comfyui.wait_for_start()
        return comfyui

    def write_settings(self, settings):
        """Replaces the file in which ComfyUI's page stores its settings."""
        self.settings_file.parent.mkdir(parents=True, exist_ok=True)
        self.settings_file.write_text(json.dumps(settings), encoding="utf-8")

    def read_state(self, seconds=0.0):
        """Advances the virtual clock, and returns the fields of packs/probe.py. status has the tab's content."""
        return self.comfyui.request("/probe/state", {"seconds": seconds})

    def read_counts(self):
        """Is a cheap read_state without the status, for polling."""
        return self.comfyui.request("/probe/counts")

    def read_status(self):
        return self.read_state()["status"]

    def wait_for_status(self, description, condition):
        try:
            return self.comfyui.wait_until(description, lambda: condition(self.read_status()))
        except TimeoutError as e:
            raise TimeoutError(f"{e}\n{self.read_state()}") from None

    def plan(self, seconds=0.0):
        """Advances the virtual clock, and returns the state after the dispatcher has planned from start to end."""
        begun = self.read_state(seconds)["plans_begun"]
        self.comfyui.wait_until("the dispatcher has planned", lambda: self.read_counts()["plans_ended"] > begun)
        return self.read_state()

    def settle(self):
        """Waits until all children are idle, and the dispatcher has no work for them. Returns the state."""
        begun = self.read_counts()["plans_begun"]

        def is_idle():
            state = self.read_counts()
            return state["plans_ended"] >= max(begun, state["last_busy_plan"]) + 2  # One plan may enable the next.

        self.comfyui.wait_until("the children are idle", is_idle)
        return self.read_state()

    def find_pcs(self):
        """Has the dispatcher list the PCs again, without advancing the clock."""
        self.plan()
        self.comfyui.request("/probe/survey", {})
        self.plan()

    def lose_other_pc(self):
        """Ends its agent as a power cut does, and waits until the dispatcher knows."""
        self.cluster.kill_agent(OTHER_PC)
        self.comfyui.wait_until("the coordinator has lost the PC", lambda: OTHER_PC not in self.cluster.list_ready())
        self.find_pcs()

    def restart_other_pc(self):
        self.cluster.restart_agent(OTHER_PC)
        self.comfyui.wait_until("the coordinator lists the PC", lambda: OTHER_PC in self.cluster.list_ready())
        self.comfyui.wait_until("the coordinator can call the PC", lambda: self.cluster.can_call(OTHER_PC))

        def is_usable():
            """The virtual clock stands still, so the dispatcher would never replace a reading that came too early."""
            self.find_pcs()
            return self.read_status()["other_pcs"] == [OTHER_PC]

        self.comfyui.wait_until("the dispatcher can use the PC", is_usable)

    def warm_up(self, prompt):
        """Runs a prompt in ComfyUI, and waits until the worker has repeated it and is checked. Returns its result."""
        result = self.comfyui.run(prompt)
        self.wait_for_status("the other PC has the models", lambda status: status["warm_pcs"] == [self.helper])
        self.settle()
        return result

    def hold(self, prompt, **extra_data):
        """Starts a prompt in an idle ComfyUI, and stops it before its first step. Returns its id and its gate."""
        gate = self.comfyui.close_gate("parent", workflows.find_seed(prompt))
        prompt_id = self.comfyui.submit(prompt, **extra_data)
        self.comfyui.wait_at_gate(gate)
        return prompt_id, gate

    def queue_ahead(self, prompts, **extra_data):
        """Queues prompts behind a held one, and waits until the other PC has done what it can. Returns their ids."""
        ids = [self.comfyui.submit(prompt, **extra_data) for prompt in prompts]
        self.settle()
        return ids

    def begin_job(self, prompt, steps, action=script.WAIT):
        """Queues a prompt behind a held one, and stops its job after some steps. Returns its id and the job's gate."""
        gate = self.comfyui.close_gate("child", workflows.find_seed(prompt), steps, action)
        prompt_id = self.comfyui.submit(prompt)
        self.wait_for_job(prompt_id, steps)
        return prompt_id, gate

    def wait_for_job(self, prompt_id, steps):
        self.wait_for_status(
            f"a job has made {steps} steps",
            lambda status: any((row["id"], row["step"]) == (prompt_id, steps) for row in status["prompts"]),
        )

    def begin_wait(self, prompt, steps, action=script.WAIT):
        """Is like begin_job, but ComfyUI also waits for the job's sampler. The held prompt is cancelled."""
        self.comfyui.request("/probe/forget-speeds", {})
        self.hold(workflows.make_prompt())
        prompt_id, gate = self.begin_job(prompt, steps, action)
        start = len(self.comfyui.read_events())
        self.comfyui.request("/interrupt", {})

        def is_waiting():
            for record in self.read_status()["records"]:
                assert record["id"] != prompt_id, f"the prompt has not waited for its job: {record}"
            return any(event.get("text", "").startswith("Waiting for") for event in self.comfyui.read_events()[start:])

        self.comfyui.wait_until("the prompt waits for its job", is_waiting)
        return prompt_id, gate

    def run_queue(self, prompts, **extra_data):
        """Returns the results of a queue whose first prompt lasts until the other PC has no more to do."""
        first, gate = self.hold(prompts[0], **extra_data)
        ids = [first, *self.queue_ahead(prompts[1:], **extra_data)]
        self.comfyui.open_gate(gate)
        return [self.comfyui.wait_for_result(prompt_id) for prompt_id in ids]
