# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: ComfyUI's program. It starts in ComfyUI's order, and has the side effects that a child must avoid."""

# ruff: noqa: E402, I001
import gc

import comfy.options

comfy.options.enable_args_parsing()
if __name__ == "__main__":
    gc.disable()  # Unlike ComfyUI, it starts without collections, because the tests start it dozens of times.

import asyncio
import logging
import os
import shutil
import threading

import comfy.model_management
import comfy.utils
import execution
import folder_paths
import hook_breaker_ac10a0
import nodes
import server
import torch
from comfy.cli_args import args
from comfy_execution import progress
from comfy_execution.utils import current_node_id

MODEL_FOLDERS = ("checkpoints", "diffusion_models", "embeddings", "loras", "text_encoders", "upscale_models", "vae")


def set_folders():
    root = folder_paths.base_path
    for name in MODEL_FOLDERS:
        folder_paths.folder_names_and_paths.setdefault(name, ([os.path.join(root, "models", name)], {".safetensors"}))
    folder_paths.folder_names_and_paths.setdefault("custom_nodes", ([os.path.join(root, "custom_nodes")], set()))
    for name in ("input", "output", "user"):
        folder_paths.directories.setdefault(name, getattr(args, f"{name}_directory") or os.path.join(root, name))
    folder_paths.directories.setdefault("temp", os.path.join(root, "temp"))


def cuda_malloc_warning():
    """As in ComfyUI, it needs a module that only the program imports."""
    assert __name__ == "__main__"


def prompt_worker(q, server_instance):
    cache_type = execution.CacheType.CLASSIC if args.cache_classic else execution.CacheType.RAM_PRESSURE
    executor = execution.PromptExecutor(server_instance, execution.CacheType.NONE if args.cache_none else cache_type)
    q.interrupt_prompt = executor.interrupt
    with torch.inference_mode():
        asyncio.run(prompt_worker_loop(q, executor))


async def prompt_worker_loop(q, executor):
    """Begins a prompt while all others wait for asynchronous nodes."""
    changed = asyncio.Event()
    loop = asyncio.get_running_loop()
    q.on_change = executor.on_free_turn = lambda: loop.call_soon_threadsafe(changed.set)

    async def run_prompt(item):
        run = await executor.execute_async(item[2], item[1], dict(item[3]), item[4])
        q.task_done(item, {**run.history_result, "status": {"completed": run.success, "messages": run.status_messages}})

    tasks = set()
    while True:
        changed.clear()
        has_room = len(q.currently_running) < args.max_concurrent_workflows
        if has_room and all(run.is_blocked for run in executor.runs) and (item := q.get(timeout=0)):
            tasks.add(task := asyncio.create_task(run_prompt(item)))
            task.add_done_callback(tasks.remove)
            await asyncio.sleep(0)
            continue
        if not q.currently_running and (flags := q.get_flags()):
            if flags.get("free_memory"):
                executor.reset()
                gc.collect()
        elif q.currently_running or not q.queue:
            await changed.wait()


def start_comfyui(asyncio_loop=None):
    if args.temp_directory:
        folder_paths.set_temp_directory(os.path.join(args.temp_directory, "temp"))
    shutil.rmtree(folder_paths.get_temp_directory(), ignore_errors=True)
    os.makedirs(folder_paths.get_temp_directory(), exist_ok=True)
    loop = asyncio_loop or asyncio.new_event_loop()
    prompt_server = server.PromptServer(loop, asset_manager=None)
    hook_breaker_ac10a0.save_functions()
    has_packs = not args.disable_all_custom_nodes or bool(args.whitelist_custom_nodes)
    loop.run_until_complete(nodes.init_extra_nodes(init_custom_nodes=has_packs))
    comfy.model_management.set_cudnn_benchmark()
    hook_breaker_ac10a0.restore_functions()
    cuda_malloc_warning()
    prompt_server.add_routes()

    def report_progress(value, total, preview, node_id=None):
        comfy.model_management.throw_exception_if_processing_interrupted()
        last_node_id = prompt_server.client_id and prompt_server.last_node_id  # ComfyUI sets it only for a client.
        progress.get_progress_state().update_progress(node_id or current_node_id.get() or last_node_id, value, total)

    comfy.utils.set_progress_bar_global_hook(report_progress)
    threading.Thread(target=prompt_worker, args=(prompt_server.prompt_queue, prompt_server), daemon=True).start()
    return loop, prompt_server, lambda: prompt_server.serve(args.listen, args.port)


logging.basicConfig(level=logging.INFO, format="%(levelname)s %(message)s")
set_folders()

if __name__ == "__main__":
    event_loop, _, start_all = start_comfyui()
    gc.enable()
    event_loop.run_until_complete(start_all())
