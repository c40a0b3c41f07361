# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A node pack that makes sampling ahead independent of real time, and reports what the tab does not show."""

import contextlib
import functools
import importlib
import inspect
import math
import os
import sys
import threading
import time
import types

import nodes
import script
import server
import torch
from aiohttp import web
from torch.utils._pytree import tree_map_only

NODE_CLASS_MAPPINGS = {}
PACKAGE = nodes.NODE_CLASS_MAPPINGS["DistorchDemoText"].__module__.rsplit(".", 2)[0]
HANG_SECONDS = 60
MODEL_BYTES = 8 << 30
MIN_TOKENS = 256  # The real minimum makes each forward several times slower.
# These limits of a few real seconds would expire on a busy machine.
SHORT_LIMITS = (
    "cluster.cluster.FIRST_SECONDS",
    "cluster.cluster.LIST_TIMEOUT",
    "cluster.endpoint.machine.TIMEOUT_SECONDS",
    "split_model.forwards.replicas.TIMEOUT_SECONDS",
    "workers.hardware.claims.VACATE_SECONDS",
    "workers.hardware.gpus.TIMEOUT_SECONDS",
    "executor.ways.choice.ASK_SECONDS",
)


def load(name):
    return importlib.import_module(f"{PACKAGE}.{name}")


def replace(owner, name, value):
    assert hasattr(owner, name), f"{owner} has no {name} any more: update {__file__}"
    setattr(owner, name, value)


def record_forwards():
    """A split model's forward takes as long as a step of ComfyUI's own model."""
    client = load("cluster.client").Client
    call = client.call

    def record_and_call(self, method, path, *args, **kwargs):
        if path.partition("?")[0].endswith(("/forward", "/recorded")):
            script.record("forward")
            script.advance_clock(script.STEP_SECONDS)
        if path == "/v1/free":
            script.record("free")
        return call(self, method, path, *args, **kwargs)

    client.call = record_and_call


def record_hashes():
    digests = load("node_outputs.calls.digests")
    digest_tensor = digests.digest_tensor

    def record_and_digest(tensor):
        script.record("hash", shape=list(tensor.shape))
        return digest_tensor(tensor)

    replace(digests, "digest_tensor", record_and_digest)


def change_noise():
    """Gives the device other random numbers, and changes the last bit of the CPU's."""
    original = torch.randn

    @functools.wraps(original)
    def draw(*args, **kwargs):
        values = original(*args, **kwargs)
        is_on_other_pc = "RIG_IS_OTHER_PC" in os.environ
        return -values if "device" in kwargs else values.nextafter(2 * values) if is_on_other_pc else values

    draw.__code__ = draw.__code__.replace(co_filename=torch.__file__)  # It stands for a kernel.
    torch.randn = draw


def change_resizing():
    """Changes the last bit of a resized tensor, as another kind of CPU does."""
    original = torch.nn.functional.interpolate

    @functools.wraps(original)
    def interpolate(*args, **kwargs):
        values = original(*args, **kwargs)
        return values.nextafter(2 * values)

    interpolate.__code__ = interpolate.__code__.replace(co_filename=torch.__file__)  # It stands for a kernel.
    torch.nn.functional.interpolate = interpolate


def add_gpus():
    """Makes this PC seem to have two or more NVIDIA GPUs, and no other PC. The further ones have other noise."""
    opened = os.environ.get("CUDA_VISIBLE_DEVICES", "GPU-first")
    torch.cpu.get_device_properties = lambda _: types.SimpleNamespace(uuid=opened)
    if opened != "GPU-first":
        change_noise()
    gpus = load("workers.hardware.gpus")
    read_nodes = gpus.read_nodes

    def read_one_pc(previous):
        answer = read_nodes(previous)
        (node,) = (node for node in answer["nodes"] if node["name"] == os.environ["DISTORCH_LOCAL_NODES"])
        listed = enumerate(("first", "second", "third", "fourth")[: int(os.environ.get("RIG_GPU_COUNT", 2))])
        devices = [
            {"name": f"cuda:{index}", "kind": "cuda", "uuid": uuid, "memory": 1 << 34, "free": 1 << 34}
            for index, uuid in listed
        ]
        return {**answer, "nodes": [{**node, "devices": devices}]}

    gpus.read_nodes = read_one_pc


def add_fault():
    """Lets the gate "fault" hold the built-in check, or scale its results by a factor.

    A factor with the suffix " before a job" spares the check that follows the previous job. So does the suffix
    " after an update", with which the stored pass no longer counts.
    """
    check = load("workers.child.kernel_check")
    measure_errors, begin_job = check.measure_errors, check.KernelCheck.begin_job
    beginning = threading.Event()

    def begin_and_note(self, job_id, checked_code):
        beginning.set()
        begin_job(self, job_id, "outdated" if script.read_gate("fault").endswith("update") else checked_code)
        beginning.clear()

    def measure_scaled(expected, found):
        while (text := script.read_gate("fault")) == script.WAIT:
            time.sleep(script.POLL_SECONDS)
        factor, _, moment = text.partition(" ")
        is_faulty = factor and (beginning.is_set() or not moment)
        return measure_errors(expected, float(factor) * found if is_faulty else found)

    replace(check.KernelCheck, "begin_job", begin_and_note)
    replace(check, "measure_errors", measure_scaled)


def add_block_fault():
    """Lets a gate disturb the divided forwards of a process, and records their rows.

    The gate is "parent-block", "child-block", or that of one child's GPU, such as "GPU-third-block". It has an action
    of script.py, or "wrong" for other results in the blocks, or "wrong output" for a fault that no block check sees.
    With "slow", that check finds no gain. With "reports", a child reaches the gate when it waits in an exchange.
    """
    member = load("shared_forward.member").Member
    block_check = load("shared_forward.block_check")
    run_divided, run_forward = member._run_divided, member._run_forward
    gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "GPU-first")

    def read_action():
        return script.read_gate(f"{script.name_process()}-block") or script.read_gate(f"{gpu}-block")

    def spoil(forward, *args, **kwargs):
        return tree_map_only(torch.Tensor, lambda each: 1.5 * each, forward(*args, **kwargs))

    def run_or_fail(self, index, forward, call):
        action = read_action()
        if action == "wrong":
            return run_divided(self, index, functools.partial(spoil, forward), call)
        if index and action == script.OUT_OF_MEMORY:
            raise torch.OutOfMemoryError("the test has filled the GPU")
        if index and action == script.CRASH:
            os._exit(70)
        if index and action == script.HANG:
            script.record("gate", name=f"{gpu}-block")
            while read_action():
                time.sleep(script.POLL_SECONDS)
        return run_divided(self, index, forward, call)

    def run_and_record(self, forward, *args, **kwargs):
        conditions = kwargs["transformer_options"]["cond_or_uncond"]
        script.record("divided forward", gpu=gpu, conditions=sorted(conditions), members=len(self._group.shares))
        output = run_forward(self, forward, *args, **kwargs)
        return 1.5 * output if read_action() == "wrong output" else output

    def open_exchange(address, rank, device, on_wait):
        def record_wait(*args):
            if read_action() == "reports":
                script.record("gate", name=f"{gpu}-block")
            on_wait(*args)

        return load("shared_forward.exchange").Exchange(address, rank, device, record_wait)

    def judge_as_asked(self):
        if read_action() == "slow":
            raise block_check.TooSlow

    replace(member, "_run_divided", run_or_fail)
    replace(member, "_run_forward", run_and_record)
    if script.name_process() == "child":
        replace(block_check.BlockCheck, "judge", judge_as_asked)  # A busy machine must not decide a test.
        replace(load("shared_forward.step_server"), "Exchange", open_exchange)


def count_plans(dispatcher):
    """Returns the numbers of the latest plans that have begun, that have ended, and during which a child had work."""
    plans = types.SimpleNamespace(begun=0, ended=0, busy=0)
    pool = dispatcher.query(lambda state: state.pool)
    plan = dispatcher.poller.plan
    reserve = pool.reserve

    def plan_and_count():
        plans.begun += 1
        was_busy = dispatcher.query(lambda _: pool.is_busy)
        seconds = plan()
        if was_busy or dispatcher.query(lambda _: pool.is_busy):
            plans.busy = plans.begun
        plans.ended = plans.begun
        return seconds

    def reserve_and_count(*args):
        plans.busy = plans.begun
        return reserve(*args)

    dispatcher.poller.plan = plan_and_count
    pool.reserve = reserve_and_count
    return plans


def install(routes):
    installation = load("executor.state").installation
    dispatcher = installation.hooks.dispatcher
    replace(dispatcher, "clock", script.read_clock)
    plans = count_plans(dispatcher)
    if limit := os.environ.get("RIG_SMOKE_TEST_SECONDS"):
        for name in ("STEP_SECONDS", "CANCEL_SECONDS"):
            replace(load("executor.smoke_test"), name, float(limit))
    else:  # Its prompts would come between those of a scene.
        installation.hooks.smoke_test._due.clear()
        replace(dispatcher.effects, "needs_built_in_check", False)

    overrides = contextlib.ExitStack()

    def override(owner, name, value):
        overrides.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, value)

    @routes.post("/probe/restore")
    async def restore_decisions(request):
        """Undoes share-single-images and share-steps, for the next test on a shared rig."""
        overrides.close()
        return web.json_response({})

    def count(state):
        return {
            "plans_begun": plans.begun,
            "plans_ended": plans.ended,
            "last_busy_plan": plans.busy,
            "children": len(state.pool),
            "jobs": len(state.jobs),
            "stages": {gpu: worker.stage.name for gpu, worker in state.pool.workers.items()},
            "starting_guests": {gpu: start.heartbeats for gpu, start in state.pool.guest_starts.items()},
            "guest_messages": sum(link.message_count for link in list(dispatcher.effects.guests._links.values())),
        }

    @routes.post("/probe/state")
    async def describe(request):
        """Also advances the clock, and has the dispatcher plan again."""
        script.advance_clock((await request.json())["seconds"])
        return web.json_response({**dispatcher.query(count), "status": installation.describe()})

    @routes.get("/probe/counts")
    async def count_and_plan(request):
        """Omits the tab's content, which is costly."""
        counts = dispatcher.query(count)
        dispatcher.start()
        return web.json_response(counts)

    @routes.post("/probe/survey")
    async def make_survey_due(request):
        replace(dispatcher.poller.survey, "_nodes_due", -math.inf)
        return web.json_response({})

    @routes.post("/probe/forget-speeds")
    async def forget_speeds(request):
        """A job that overlaps ComfyUI's steps by chance gets their virtual time, and its GPU then seems slow."""
        times = dispatcher.query(lambda state: state.forecast.times)
        with dispatcher._lock:
            times.forget(lambda key: bool(key.gpu))
        return web.json_response({})

    @routes.post("/probe/break")
    async def break_method(request):
        """Makes the core fail at the next event of a type."""
        name = (await request.json())["event"]
        step = dispatcher._scheduler.step
        dispatcher._failed_events.clear()  # Only the first failure of each type is logged as an error.

        def fail_once(now, event):
            if type(event).__name__ != name:
                return step(now, event)
            del dispatcher._scheduler.step
            raise RuntimeError("the test has broken the dispatcher")

        replace(dispatcher._scheduler, "step", fail_once)
        return web.json_response({})

    choose_fastest = load("scheduler.placement.routes")._choose_fastest

    @routes.post("/probe/share-single-images")
    async def share_single_images(request):
        """With is_on false, no forecast moves a single prompt to another GPU."""
        core = load("scheduler.placement.routes")
        is_on = (await request.json())["is_on"]
        override(core, "_choose_fastest", choose_fastest if is_on else lambda _: core.Route())
        return web.json_response({})

    steps = load("shared_forward.steps")
    link = load("executor.partner_link").PartnerLink
    sources = load("workers.planning.sources")
    describe_runtime, join, digest_pack = steps.describe_runtime, link.join, sources.digest_pack

    @routes.post("/probe/share-steps")
    async def share_steps(request):
        """Has the other GPUs share all steps, or none if is_equal is null, so that no forecast decides a test.

        With joins_late, that GPU joins at the second step. runtime replaces ComfyUI's own description of its runtime.
        With divides_tokens, min_speedup is that which the block check needs.
        With restarts_trials, ComfyUI knows only the trials that it has stored. pack_digest is that of each pack.
        group_count replaces divides_tokens. late has the GPUs for which no step waits.
        """
        fields = await request.json()
        is_equal = fields["is_equal"]

        def join_late(self, *args):
            self.attempts = getattr(self, "attempts", 0) + 1
            return self.attempts > 1 and join(self, *args)

        def share_always(state, *_):
            if not state.household.usable:
                return None
            percent = 100 // (1 + len(state.household.usable))
            partners = tuple(teams.Partner(gpu.name, gpu.key, percent, is_equal) for gpu in state.household.usable)
            group_count = fields.get("group_count", 1 if fields.get("divides_tokens") else 2)
            return teams.Sharing(teams.Team(partners, group_count), teams.Timing(1.0))

        teams = load("scheduler.placement.teams")
        override(teams, "find_sharing", (lambda *_: None) if is_equal is None else share_always)
        waiting = load("scheduler.placement.partners")  # A busy machine must not decide a test.
        override(waiting, "_is_worth_waiting", lambda _, event: event.partner.gpu not in fields.get("late", ()))
        override(waiting, "_should_await_greeting", lambda *_: True)
        override(link, "join", join_late if fields.get("joins_late") else join)
        override(load("shared_forward.block_check"), "MIN_SPEEDUP", fields.get("min_speedup", 0))
        if fields.get("restarts_trials"):
            load("shared_forward.state").row_proofs = load("shared_forward.row_proofs").RowProofs()
        override(sources, "digest_pack", lambda path: fields.get("pack_digest") or digest_pack(path))
        sources.digest_code.cache_clear()
        override(load("executor.shared_node"), "MIN_PIXELS", fields.get("min_pixels", 64 * 64))
        override(steps, "describe_runtime", lambda: fields.get("runtime", describe_runtime()))
        return web.json_response({})

    shared_tokens = load("executor.shared_tokens")
    forecast_whole_step = shared_tokens.SharedTokens._forecast_whole_step
    is_worth_waiting = load("scheduler.placement.partners")._is_worth_waiting

    @routes.post("/probe/time-divided-steps")
    async def time_divided_steps(request):
        """Follows share-steps. Each whole step is forecast to take whole_seconds, and the divided ones take seconds."""
        fields = await request.json()
        added = []

        def forecast(self, *args):
            forecast_whole_step(self, *args)
            self._whole_step_seconds = fields["whole_seconds"]
            self._share_seconds = fields["whole_seconds"] / (1 + len(self._links))
            self._undivided_seconds = fields.get("undivided_seconds", 0.0)
            script.record("divided step")
            added.append(fields["seconds"].pop(0))

        clock = types.SimpleNamespace(perf_counter=lambda: time.perf_counter() + (added.pop() if added else 0))
        override(shared_tokens.SharedTokens, "_forecast_whole_step", forecast)
        override(shared_tokens, "time", clock)
        override(load("scheduler.placement.partners"), "_is_worth_waiting", is_worth_waiting)
        return web.json_response({})

    member = load("shared_forward.member").Member
    run_forward = member._run_forward

    @routes.post("/probe/spoil-divided-forwards")
    async def spoil_divided_forwards(request):
        """The block check cannot see that fault. No forward fits the reference's usual limit. A factor of 1 ends it."""
        factor = (await request.json()).get("factor", 1.5)
        override(member, "_run_forward", lambda *args, **kwargs: factor * run_forward(*args, **kwargs))
        override(load("executor.reference"), "MAX_SPOT_CHECK_BYTES", 1 << 10)
        return web.json_response({})

    memory = load("workers.hardware.memory")
    files = load("workers.planning.files")
    measure_ram, measure_models = memory.measure_available_ram, files.measure_models

    @routes.post("/probe/ram")
    async def limit_ram(request):
        """Makes the models of a loader seem to have 8 GiB, and the free RAM to hold some copies. None ends that."""
        copies = (await request.json())["copies"]
        is_real = copies is None
        free_bytes = memory.SPARE_RAM_BYTES + int((copies or 0) * MODEL_BYTES)
        replace(memory, "measure_available_ram", measure_ram if is_real else lambda: free_bytes)
        replace(files, "measure_models", measure_models if is_real else lambda *listed: len(listed) * MODEL_BYTES)
        return web.json_response({})

    @routes.post("/probe/torch-settings")
    async def set_torch_settings(request):
        """Changes this process's settings, as some packs' nodes do. Returns all of them."""
        torch_settings = load("node_outputs.outputs.torch_settings")
        torch_settings.write(await request.json())
        return web.json_response(torch_settings.read())

    replacement = {}

    @routes.post("/probe/replace-function")
    async def replace_function(request):
        """Replaces a function of the module nodes in this process alone, and scales its first argument.

        The replacement reads its factor from a variable. A factor of 0 restores the function.
        """
        replacement.update(await request.json())
        original = inspect.unwrap(getattr(nodes, replacement["name"]))
        scaling = functools.wraps(original)(lambda samples: original(replacement["factor"] * samples))
        setattr(nodes, replacement["name"], scaling if replacement["factor"] else original)
        return web.json_response({})

    @routes.post("/probe/fail-check")
    async def fail_check(request):
        store = load("checks.store")
        for gpu in dispatcher.query(lambda state: state.household.gpus):
            store.open_store().record(
                store.Outcome(gpu.identity, "other.safetensors", "1", "automatic", False, 1.0, 0.0)
            )
        return web.json_response({})


for limit in SHORT_LIMITS:
    module, _, constant = limit.rpartition(".")
    if f"{PACKAGE}.{module}" in sys.modules:
        replace(load(module), constant, HANG_SECONDS)
if "RIG_IS_OTHER_PC" in os.environ:
    change_noise()
    change_resizing()
    if script.name_process() == "child":
        sys.modules["distorch_confinement.reads"].SYSTEM_PATHS += (os.environ[script.GATES_VARIABLE],)
if os.environ.get("RIG_HAS_TWO_GPUS"):
    add_gpus()
    add_block_fault()
    for module in ("shared_forward.member", "executor.shared_node", "workers.planning.tokens"):
        if f"{PACKAGE}.{module}" in sys.modules:
            replace(load(module), "MIN_TOKENS", MIN_TOKENS)
if script.name_process() == "child":
    add_fault()
else:
    record_forwards()
    record_hashes()
    if "RIG_HAS_UNEQUAL_GPU" in os.environ:
        replace(load("scheduler.gpus").GPU, "rounds_like_own", False)
    if load("executor.state").installation.hooks is not None:
        install(server.PromptServer.instance.routes)
