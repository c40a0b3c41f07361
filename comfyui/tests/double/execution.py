# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the executor and the queue. Nodes can be lazy, asynchronous and take lists, but cannot expand."""

import asyncio
import collections
import copy
import enum
import heapq
import inspect
import logging
import threading
import time
import traceback

import comfy.model_management
import nodes
import script
from comfy_execution import progress
from comfy_execution.caching import BasicCache, CacheKeySetID, CacheKeySetInputSignature
from comfy_execution.graph import DynamicPrompt, ExecutionList, get_input_info, is_link
from comfy_execution.utils import CurrentNodeContext, current_prompt_id

CacheEntry = collections.namedtuple("CacheEntry", "ui outputs")


class CacheType(enum.Enum):
    CLASSIC = enum.auto()  # keeps only the outputs whose keys the latest prompt has
    LRU = enum.auto()
    NONE = enum.auto()
    RAM_PRESSURE = enum.auto()


class IsChangedCache:
    def __init__(self, prompt_id, dynprompt, outputs_cache):
        self.prompt_id = prompt_id
        self.dynprompt = dynprompt

    async def get(self, node_id):
        """As in ComfyUI, the answer is stored in the prompt itself."""
        node = self.dynprompt.get_node(node_id)
        cls = nodes.NODE_CLASS_MAPPINGS[node["class_type"]]
        if hasattr(cls, "IS_CHANGED") and "is_changed" not in node:
            inputs = get_input_data(node["inputs"], cls, node_id)[0]
            try:
                node["is_changed"] = await _async_map_node_over_list(self.prompt_id, node_id, cls, inputs, "IS_CHANGED")
            except Exception:
                logging.exception("IS_CHANGED of node %s failed", node_id)
                node["is_changed"] = float("nan")
        return node.get("is_changed", False)


def get_input_data(inputs, class_def, unique_id, execution_list=None, dynprompt=None, extra_data=None):
    """Returns the list of values of each input, the linked inputs that have none yet, and the data of newer nodes."""
    declared = class_def.INPUT_TYPES()
    values = {}
    missing = {}
    for name, value in inputs.items():
        if not is_link(value):
            if get_input_info(class_def, name, declared)[1]:
                values[name] = [value]
        elif entry := execution_list and execution_list.get_cache(value[0], unique_id):
            values[name] = entry.outputs[value[1]]
        else:
            values[name] = (None,)
            missing[name] = True
    hidden = {
        "PROMPT": lambda: dynprompt.get_original_prompt() if dynprompt else {},
        "DYNPROMPT": lambda: dynprompt,
        "EXTRA_PNGINFO": lambda: (extra_data or {}).get("extra_pnginfo"),
        "UNIQUE_ID": lambda: unique_id,
        "API_KEY_COMFY_ORG": lambda: (extra_data or {}).get("api_key_comfy_org"),
    }
    for name, kind in declared.get("hidden", {}).items():
        if isinstance(kind, str):
            values[name] = [hidden[kind]()]
    return values, missing, {}


async def _async_map_node_over_list(prompt_id, unique_id, obj, input_data_all, func, v3_data=None):
    """Calls a method once for each item of the longest input. A shorter input repeats its last item."""
    with CurrentNodeContext(prompt_id, unique_id):
        if getattr(obj, "INPUT_IS_LIST", False):
            return [getattr(obj, func)(**input_data_all)]
        return [
            getattr(obj, func)(**{name: items[min(i, len(items) - 1)] for name, items in input_data_all.items()})
            for i in range(max(map(len, input_data_all.values()), default=1))
        ]


async def get_output_data(
    prompt_id, unique_id, obj, input_data_all, execution_block_cb=None, pre_execute_cb=None, v3_data=None
):
    """Returns the values of each socket, the data for the page, and whether the node expands or is pending."""
    comfy.model_management.throw_exception_if_processing_interrupted()
    script.record("node", prompt=prompt_id, node=unique_id, name=type(obj).__name__)
    results = await _async_map_node_over_list(prompt_id, unique_id, obj, input_data_all, obj.FUNCTION)
    if any(map(inspect.iscoroutine, results)):
        return list(map(asyncio.create_task, results)), {}, False, True
    return (*get_output_from_returns(results, obj), False)


def get_output_from_returns(return_values, obj):
    ui = {}
    sockets = collections.defaultdict(list)
    for returned in return_values:
        parts = returned if isinstance(returned, dict) else {"result": returned}
        for name, items in parts.get("ui", {}).items():
            ui.setdefault(name, []).extend(items)
        for socket, value in enumerate(parts.get("result", ())):
            is_list = hasattr(obj, "OUTPUT_IS_LIST") and obj.OUTPUT_IS_LIST[socket]
            sockets[socket] += value if is_list else [value]
    return list(sockets.values()), ui, False


async def validate_prompt(prompt_id, prompt, partial_execution_list):
    """Returns whether a prompt is valid, its error, its output nodes and the errors of single nodes."""
    classes = {node: nodes.NODE_CLASS_MAPPINGS.get(value["class_type"]) for node, value in prompt.items()}
    outputs = [node for node, cls in classes.items() if getattr(cls, "OUTPUT_NODE", False)]
    if None in classes.values() or not outputs:
        logging.error("Failed to validate prompt")
        return False, {"message": "the prompt has an unknown node class, or no output node"}, [], {}
    return True, None, outputs, {}


class PromptRun:
    def __init__(self, prompt_id, client_id):
        self.prompt_id = prompt_id
        self.client_id = client_id
        self.is_blocked = False
        self.interrupted = False
        self.pending_async_nodes = {}  # It stays empty, because a prompt here runs one node at a time.
        self.status_messages = []
        self.success = True
        self.history_result = {}


class _Walk:
    """One prompt. As in ComfyUI, the execution list decides the order, and the DynamicPrompt what a node gets."""

    def __init__(self, executor, run, dynprompt, extra_data):
        self.executor = executor
        self.run = run
        self.server = executor.server
        self.caches = executor.caches
        self.dynprompt = dynprompt
        self.prompt_id = run.prompt_id
        self.extra_data = extra_data
        self.order = ExecutionList(dynprompt, executor.caches.outputs)
        self.executed = []

    async def require(self, node_id):
        self.order.entries[node_id] = self.order.get_cache(node_id, None) or await self._compute(node_id)

    async def _compute(self, node_id):
        listed = self.order.dynprompt.get_node(node_id)
        listed_class = nodes.NODE_CLASS_MAPPINGS[listed["class_type"]]
        sources = {name: value[0] for name, value in listed["inputs"].items() if is_link(value)}
        needed = [name for name in sources if not (get_input_info(listed_class, name)[2] or {}).get("lazy")]
        while True:
            for name in needed:
                await self.require(sources[name])
            instance, inputs, missing = self._start(node_id)
            if not hasattr(instance, "check_lazy_status"):
                break
            asked = await _async_map_node_over_list(self.prompt_id, node_id, instance, inputs, "check_lazy_status")
            needed = [name for names in asked for name in names or () if name in missing]
            if not needed:
                break
        outputs, ui, _, is_pending = await get_output_data(self.prompt_id, node_id, instance, inputs, v3_data={})
        if is_pending:
            self.executor.release_turn(self.run)
            await asyncio.wait(outputs)
            await self.executor.acquire_turn(self.run)
            outputs, ui, _ = get_output_from_returns([task.result() for task in outputs], instance)
        entry = CacheEntry(ui, outputs)
        self.caches.outputs.set_local(node_id, entry)
        self.executed.append(node_id)
        return entry

    def _start(self, node_id):
        """Announces a node. Returns its instance, its inputs and the names of the missing ones."""
        self.order.staged_node_id = node_id
        node = self.dynprompt.get_node(node_id)
        cls = nodes.NODE_CLASS_MAPPINGS[node["class_type"]]
        progress.get_progress_state().start_progress(node_id)
        inputs, missing, _ = get_input_data(node["inputs"], cls, node_id, self.order, self.dynprompt, self.extra_data)
        self.server.last_node_id = self.dynprompt.get_display_node_id(node_id)
        message = {"node": node_id, "display_node": self.server.last_node_id, "prompt_id": self.prompt_id}
        self.server.send_sync("executing", message, self.server.client_id)
        instance = self.caches.objects.get_local(node_id) or cls()
        self.caches.objects.set_local(node_id, instance)
        return instance, inputs, missing


class CacheSet:
    def __init__(self):
        self.outputs = BasicCache(CacheKeySetInputSignature)
        self.objects = BasicCache(CacheKeySetID)
        self.all = [self.outputs, self.objects]


class PromptExecutor:
    def __init__(self, server, cache_type=False, cache_args=None):
        self.server = server
        self.cache_type = cache_type
        self.cache_args = cache_args
        self.runs = []
        self.turn_holder = None
        self.on_free_turn = lambda: None
        self._turn = asyncio.Lock()
        self.reset()

    def reset(self):
        assert not self.runs
        self.caches = CacheSet()

    def interrupt(self, prompt_id=None):
        for run in self.runs:
            if prompt_id in (None, run.prompt_id):
                run.interrupted = True
                if run is self.turn_holder:
                    nodes.interrupt_processing()

    async def acquire_turn(self, run):
        run.is_blocked = False
        await self._turn.acquire()
        self.turn_holder = run
        nodes.interrupt_processing(run.interrupted)
        progress.activate_progress_state(run.prompt_id)
        self.server.client_id = run.client_id
        self.server.last_prompt_id = run.prompt_id

    def release_turn(self, run):
        run.is_blocked = True
        self.turn_holder = None
        self._turn.release()
        self.on_free_turn()

    def add_message(self, run, event, data, broadcast):
        data = {**data, "timestamp": int(time.time() * 1000)}
        run.status_messages.append((event, data))
        self.server.send_sync(event, data, run.client_id)

    async def execute_async(self, prompt, prompt_id, extra_data=None, execute_outputs=()):
        current_prompt_id.set(prompt_id)
        extra_data = extra_data or {}
        run = PromptRun(prompt_id, extra_data.get("client_id"))
        self.runs.append(run)
        dynprompt = DynamicPrompt(prompt)
        progress.reset_progress_state(prompt_id, dynprompt)
        await self.acquire_turn(run)
        self.add_message(run, "execution_start", {"prompt_id": prompt_id}, broadcast=False)
        changes = IsChangedCache(prompt_id, dynprompt, self.caches.outputs)
        for cache in self.caches.all:
            await cache.set_prompt(dynprompt, prompt.keys(), changes)
            if self.cache_type is CacheType.NONE:
                cache.cache.clear()
            elif self.cache_type not in (CacheType.LRU, CacheType.RAM_PRESSURE):
                cache.clean_unused()
        cached = [node_id for node_id in prompt if self.caches.outputs.get_local(node_id) is not None]
        walk = _Walk(self, run, dynprompt, extra_data)
        walk.order.planned = {node_id: self.caches.outputs.get_local(node_id) for node_id in prompt}
        self.add_message(run, "execution_cached", {"nodes": cached, "prompt_id": prompt_id}, broadcast=False)
        event, details = await self._run_outputs(walk, execute_outputs)
        run.success = event == "execution_success"
        self.add_message(run, event, {"prompt_id": prompt_id, **details}, broadcast=False)
        run.history_result = {"outputs": {node: entry.ui for node, entry in walk.order.entries.items() if entry.ui}}
        self.server.last_node_id = None
        self.runs.remove(run)
        for cache in self.caches.all:
            cache.end_prompt()
        progress.clear_progress_state(prompt_id)
        self.release_turn(run)
        return run

    async def _run_outputs(self, run, outputs):
        """Returns the last message of a prompt."""
        try:
            for node_id in outputs:
                await run.require(node_id)
        except comfy.model_management.InterruptProcessingException:
            failed = run.dynprompt.get_real_node_id(run.order.staged_node_id)
            name = run.dynprompt.original_prompt[failed]["class_type"]
            return "execution_interrupted", {"node_id": failed, "node_type": name, "executed": run.executed}
        except Exception as e:
            failed = run.dynprompt.get_real_node_id(run.order.staged_node_id)
            logging.exception("node %s failed", failed)
            return "execution_error", {
                "node_id": failed,
                "node_type": run.dynprompt.original_prompt[failed]["class_type"],
                "executed": run.executed,
                "exception_message": str(e),
                "exception_type": type(e).__name__,
                "traceback": traceback.format_tb(e.__traceback__),
                "current_outputs": list(run.dynprompt.original_prompt),
            }
        return "execution_success", {}


class PromptQueue:
    """An entry is the tuple of a prompt's number, id, nodes, extra data and output nodes."""

    def __init__(self, server=None):
        self.server = server
        self.mutex = threading.RLock()
        self.queue = []
        self.currently_running = {}
        self.history = {}
        self.flags = {}
        self.on_change = lambda: None
        self.interrupt_prompt = lambda prompt_id: nodes.interrupt_processing()

    def put(self, item):
        with self.mutex:
            heapq.heappush(self.queue, item)
            self._notify()

    def get(self, timeout=None):
        """Returns the next entry, or None. It never waits. A flag goes first while no prompt runs."""
        with self.mutex:
            if not self.queue or self.flags and not self.currently_running:
                return None
            item = heapq.heappop(self.queue)
            self.currently_running[item[0]] = copy.deepcopy(item)
            self._notify()
            return item

    def task_done(self, item, result):
        with self.mutex:
            del self.currently_running[item[0]]
            self.history[item[1]] = {"prompt": item, **result}
            self._notify()

    def delete_queue_item(self, function):
        with self.mutex:
            self.queue = sorted(item for item in self.queue if not function(item))
            self._notify()

    def interrupt_if_running(self, prompt_id):
        with self.mutex:
            if any(item[1] == prompt_id for item in self.currently_running.values()):
                self.interrupt_prompt(prompt_id)

    def set_flag(self, name, data):
        with self.mutex:
            self.flags[name] = data
            self.on_change()

    def get_flags(self, reset=True):
        with self.mutex:
            flags = dict(self.flags)
            if reset:
                self.flags.clear()
            return flags

    def _notify(self):
        self.server.queue_updated()
        self.on_change()
