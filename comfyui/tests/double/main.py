# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: ComfyUI's program. It starts in ComfyUI's order, and has the side effects that a child must avoid."""

# ruff: noqa: E402, I001
import comfy.options

comfy.options.enable_args_parsing()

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
from comfy.cli_args import args
from comfy_execution import progress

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
    comfy.model_management.get_torch_device()


def prompt_worker(q, server_instance):
    cache_type = execution.CacheType.CLASSIC if args.cache_classic else execution.CacheType.RAM_PRESSURE
    executor = execution.PromptExecutor(server_instance, execution.CacheType.NONE if args.cache_none else cache_type)
    while True:
        if item := q.get():
            _, prompt_id, prompt, extra_data, outputs = item
            server_instance.last_prompt_id = prompt_id
            executor.execute(prompt, prompt_id, dict(extra_data), outputs)
            status = {"completed": executor.success, "messages": executor.status_messages}
            q.task_done(item, {**executor.history_result, "status": status})
        if q.get_flags().get("free_memory"):
            executor.reset()


def start_comfyui(asyncio_loop=None):
    if args.temp_directory:
        folder_paths.set_temp_directory(os.path.join(args.temp_directory, "temp"))
    shutil.rmtree(folder_paths.get_temp_directory(), ignore_errors=True)
    os.makedirs(folder_paths.get_temp_directory(), exist_ok=True)
    loop = asyncio_loop or asyncio.new_event_loop()
    prompt_server = server.PromptServer(loop)
    hook_breaker_ac10a0.save_functions()
    has_packs = not args.disable_all_custom_nodes or bool(args.whitelist_custom_nodes)
    loop.run_until_complete(nodes.init_extra_nodes(init_custom_nodes=has_packs))
    comfy.model_management.set_cudnn_benchmark()
    hook_breaker_ac10a0.restore_functions()
    cuda_malloc_warning()
    prompt_server.add_routes()

    def report_progress(value, total, preview, node_id=None):
        comfy.model_management.throw_exception_if_processing_interrupted()
        progress.get_progress_state().update_progress(node_id or prompt_server.last_node_id, value, total)

    comfy.utils.set_progress_bar_global_hook(report_progress)
    threading.Thread(target=prompt_worker, args=(prompt_server.prompt_queue, prompt_server), daemon=True).start()
    return loop, prompt_server, lambda: prompt_server.serve(args.listen, args.port)


logging.basicConfig(level=logging.INFO, format="%(levelname)s %(message)s")
set_folders()

if __name__ == "__main__":
    event_loop, _, start_all = start_comfyui()
    event_loop.run_until_complete(start_all())
