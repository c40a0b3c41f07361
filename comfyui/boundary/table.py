# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Every name of ComfyUI that the pack uses, and the names of its libraries that are private, replaced or overridden.

Each group has the dependent feature, the kind of use, the reason, the owner and the declarations:

    f(a, b=)         a function. b is optional, and self is omitted.
    f(a, ..., c=)    the pack ignores or passes on the parameters after a, and uses c by its name
    x                a value, a class or a built-in function
    .x               an attribute of instances or a string, which the owner's source file must mention
    x since 0.8      the oldest release that is known to have it. Without this, all supported releases have it.
    x optional       any version may lack it, and the pack then has nothing to do

A name has one entry for each feature that depends on it.

docs/contributing/comfyui-boundary.md describes the checks, and how to add a name.
"""

from .entry import Feature, Use, declare

_MANAGEMENT = "comfy.model_management"
_PATCHER = "comfy.model_patcher:ModelPatcher"
_MODULE = "torch.nn.modules.module:Module"
_LOAD_MODELS = "load_models_gpu(models, memory_required=, ...)"
_GET_OUTPUT_DATA = "async get_output_data(prompt_id, unique_id, obj, input_data_all, ...)"
_HEADERS = "loaders read the cluster's headers instead of local files"
_JOINED = "joined weights are recorded instead of allocated"
_LOCAL_GPU = "the kernels and allocators of ComfyUI's own GPU must not enter a graph"
_WHOLE_MODEL = "a whole local model stays in ComfyUI during a recorded sampling"
_DOWNLOADS = "remote weights are downloaded before they leave the pack"
_KNOWN_CODE = "a step is split only if no other pack has replaced it"
_MEMORY_STATE = "a copied module must not share the state of ComfyUI's memory manager"
_ARGUMENTS = "comfy.cli_args:args"
_EXECUTOR = "execution:PromptExecutor"
_PROMPT_SERVER = "server:PromptServer"
_WRAPPERS = "comfy.patcher_extension:WrappersMP"
_AT_START = "the pack's start or its tab needs it"
_IN_NODE = "a node of the pack uses it"
_WEIGHT_COPIES = "a direct child leaves ComfyUI the RAM for its copies of weights"
_CHILD_START = "a child starts as ComfyUI does"
_CHILD_PACKS = "a child imports packs as ComfyUI does"
_OVERLAY = "the executor has the user's prompt, and follows the rewritten one"
_WRAPPED = "a loader is replaced only if no other pack has wrapped it"
_FOREIGN_MERGE = "a model is recorded if another pack has replaced it"
_CACHED_CALL = "a child observes this call, and a prompt may take its result"
_EARLY_NODES = "nodes run outside the executor's order"
_GPU_BUDGET = "the children and the agent share ComfyUI's GPU"
_HANDOVER = "a shared prompt drops ComfyUI's own models from its cache"
_CHECK = "a check repeats a step with ComfyUI's own model"
_AFTER_NODE = "ComfyUI calls it after each node with dynamic VRAM"
_RECORDER = "the recorder is a dispatch mode over tensors without memory"

# fmt: off
_PATCHERS = [
    *declare(Feature.MODELS, Use.OVERRIDDEN, "ComfyUI must not load, patch or pin weights that are on the cluster", _PATCHER,
        "_load_list(...)", "load(device_to=, ..., full_load=)", "partially_load(device_to, ...)", "clone(...)",
        "patch_model(device_to=, lowvram_model_memory=, load_weights=, ...)", "unpatch_model(device_to=, unpatch_weights=)",
        "patch_weight_to_device(key, device_to=, inplace_update=)", "is_dynamic() since 0.12",
        "get_free_memory(device) since 0.12", "deepclone_multigpu(...) since 0.23", ".size", ".cached_patcher_init since 0.15.1"),
    *declare(Feature.MODELS, Use.OVERRIDDEN, "patches and hooks become LoRAs, kernel choices or recorded merges", _PATCHER,
        "add_patches(patches, strength_patch=, strength_model=)", "add_object_patch(name, obj)",
        "add_wrapper_with_key(wrapper_type, key, wrapper)", "set_model_compute_dtype(dtype)",
        "set_model_optimized_attention(optimized_attention) since 0.32",
        "set_injections(key, injections)", "remove_injections(key)", "inject_model()",
        "add_hook_patches(hook, patches, ...)", "prepare_hook_patches_current_keyframe(...)", "apply_hooks(hooks, ...)",
        "patch_hooks(hooks)", "unpatch_hooks(whitelist_keys_set=)"),
    *declare(Feature.MODELS, Use.OVERRIDDEN, _DOWNLOADS, _PATCHER,
        "get_key_patches(filter_prefix=)", "model_state_dict(filter_prefix=)",
        "model_state_dict_for_saving(model=, prefix=) since 0.22", "state_dict_for_saving(...) since 0.12"),
    *declare(Feature.MODELS, Use.OVERRIDDEN, "they would use local weights or reserve local memory", "comfy.model_base:BaseModel",
        "extra_conds(...)", "concat_cond(...)", "memory_required(...)", "state_dict_for_saving(...)"),
    *declare(Feature.MODELS, Use.OVERRIDDEN, "Module.to converts remote weights, but must not move them", _MODULE,
        "_apply(fn, ...)"),
    *declare(Feature.MODELS, Use.OVERRIDDEN, "a model's class reports that another pack assigns __class__", _MODULE,
        "__setattr__(name, value)"),
    *declare(Feature.MODELS, Use.READ, "the pack swaps weights, and finds the changes of other packs", _MODULE,
        "._parameters", "._buffers", "._modules", "._forward_hooks", "._forward_pre_hooks"),
    *declare(Feature.MODELS, Use.READ, "a global hook changes every model", "torch.nn.modules.module",
        "_global_forward_hooks", "_global_forward_pre_hooks"),
]

_LOADING = [
    *declare(Feature.RECORDING, Use.REPLACED, _HEADERS, "folder_paths", "get_full_path_or_raise(folder_name, filename)"),
    *declare(Feature.RECORDING, Use.REPLACED, _HEADERS, "comfy.utils",
        "load_torch_file(ckpt, safe_load=, device=, return_metadata=)"),
    *declare(Feature.RECORDING, Use.REPLACED, _JOINED, "comfy.model_detection", "convert_diffusers_mmdit(state_dict, ...)"),
    *declare(Feature.RECORDING, Use.REPLACED, _JOINED, "comfy.diffusers_convert", "cat_tensors(tensors)"),
    *declare(Feature.RECORDING, Use.REPLACED, "parameters get no memory, and are assigned instead of copied", _MODULE,
        "register_parameter(name, param)", "_load_from_state_dict(state_dict, prefix, local_metadata, ...)"),
    *declare(Feature.RECORDING, Use.REPLACED, "to ComfyUI, a model of the cluster is on the CPU", _MANAGEMENT,
        "get_torch_device()", "intermediate_device()", "unet_offload_device()", "unet_inital_load_device(...)",
        "text_encoder_device()", "text_encoder_offload_device()", "text_encoder_initial_device(...)",
        "vae_device()", "vae_offload_device()", _LOAD_MODELS),
    *declare(Feature.RECORDING, Use.REPLACED, "tiles and chunks are sized for the cluster's devices", _MANAGEMENT,
        "get_total_memory(dev=, torch_total_too=)"),
    *declare(Feature.RECORDING, Use.REPLACED, "a model of the cluster has a size of one byte", _PATCHER,
        "__init__(model, load_device, offload_device, size=, ...)"),
    *declare(Feature.RECORDING, Use.REPLACED, "dynamic VRAM builds layers without parameters", "comfy.memory_management",
        "aimdo_enabled since 0.15"),
    *declare(Feature.RECORDING, Use.REPLACED, "the cluster's GPUs decide the data types", _MANAGEMENT,
        "unet_dtype(device=, model_params=, supported_dtypes=, weight_dtype=)", "unet_manual_cast(weight_dtype, ...)",
        "vae_dtype(device=, allowed_dtypes=)", "text_encoder_dtype(device=)",
        "supports_fp8_compute(device=)", "supports_nvfp4_compute(device=) since 0.8", "supports_mxfp8_compute(device=) since 0.18"),
    *declare(Feature.RECORDING, Use.REPLACED, _LOCAL_GPU, _MANAGEMENT,
        "force_channels_last()", "xformers_enabled_vae()", "pytorch_attention_enabled_vae()"),
    *declare(Feature.RECORDING, Use.REPLACED, _LOCAL_GPU, "comfy.ops",
        "pick_operations(weight_dtype, compute_dtype, ...)", "NVIDIA_MEMORY_CONV_BUG_WORKAROUND since 0.3.66",
        "_fp16_linear_wanted(...) since 0.42"),
    *declare(Feature.RECORDING, Use.REPLACED, _LOCAL_GPU, "comfy.model_prefetch",
        "make_prefetch_queue(...) since 0.21", "malloc_graph_enabled(...) since 0.42"),
    *declare(Feature.RECORDING, Use.REPLACED, _LOCAL_GPU, "comfy.ldm.modules.attention",
        "optimized_attention(...)", "optimized_attention_masked(...)", "optimized_attention_for_device(...)"),
]

_PARTS = [
    *declare(Feature.RECORDING, Use.REPLACED, _WHOLE_MODEL, "comfy.sd:VAE",
        "encode(pixel_samples, ...)", "decode(samples_in, ...)", "encode_tiled(...)", "decode_tiled(...)"),
    *declare(Feature.RECORDING, Use.REPLACED, _WHOLE_MODEL, "comfy.sd:CLIP",
        "encode_from_tokens(...)", "encode_from_tokens_scheduled(...)"),
    *declare(Feature.RECORDING, Use.REPLACED, _WHOLE_MODEL, "comfy.clip_vision:ClipVisionModel", "encode_image(...)"),
    *declare(Feature.RECORDING, Use.REPLACED, _WHOLE_MODEL, "comfy.controlnet:T2IAdapter", "get_control(...)"),
    *declare(Feature.RECORDING, Use.REPLACED, _WHOLE_MODEL, "comfy.model_base:BaseModel", "apply_model(...)"),
    *declare(Feature.RECORDING, Use.OVERRIDDEN, "a clone would get ComfyUI's own class", "comfy.sd:VAE",
        "clone(...) optional"),
    *declare(Feature.RECORDING, Use.OVERRIDDEN, "a Control-LoRA needs a MODEL of the cluster", "comfy.controlnet:ControlLora",
        "copy()", "pre_run(model, ...)"),
    *declare(Feature.RECORDING, Use.REPLACED, _DOWNLOADS, "safetensors.torch", "save_file(tensors, ...)"),
    *declare(Feature.RECORDING, Use.REPLACED, _DOWNLOADS, _PATCHER, "add_patches(patches, ...)"),
]

_RECORDING = [
    # The pack reads the names of Feature.PACK while it is imported.
    *declare(Feature.PACK, Use.READ, _RECORDER, "torch.utils._python_dispatch", "TorchDispatchMode"),
    *declare(Feature.PACK, Use.READ, _RECORDER, "torch:Tensor", "_make_wrapper_subclass"),
    *declare(Feature.PACK, Use.READ, _RECORDER, "torch._C",
        "DispatchKey", "_disabled_torch_function_impl", "_len_torch_dispatch_stack", "_is_torch_function_mode_enabled"),
    *declare(Feature.MODELS, Use.READ, "the pack's own operations bypass all modes", "torch._C",
        "DisableTorchFunction", "_push_on_torch_dispatch_stack", "_pop_torch_dispatch_stack"),
    *declare(Feature.RECORDING, Use.READ, _RECORDER, "torch._C",
        "_dispatch_keys", "_dispatch_has_kernel_for_dispatch_key", "_set_throw_on_mutable_data_ptr since 2.16"),
    *declare(Feature.RECORDING, Use.READ, "operations are described and decomposed", "torch:ops.aten.add.Tensor",
        "_schema", "_op_dk"),
    *declare(Feature.RECORDING, Use.READ, "these operations are rewritten", "torch:ops.aten",
        "_to_copy", "_conj", "_pin_memory", "_has_compatible_shallow_copy_type"),
    *declare(Feature.RECORDING, Use.READ, "views are found by their storage", "torch:UntypedStorage", "_cdata"),
    *declare(Feature.RECORDING, Use.READ, "a result gets the strides of the real kernel", "torch._prims_common",
        "suggest_memory_format(x)"),
    *declare(Feature.RECORDING, Use.READ, "it marks a remote tensor as a parameter", "torch.nn.parameter", "._is_param"),
    *declare(Feature.REUSE, Use.REPLACED, "a module's call is replayed from an earlier step", _MODULE, "_call_impl(...)"),
    *declare(Feature.REUSE, Use.READ, "autocast changes a module's operations", "torch._C", "_is_any_autocast_enabled"),
    *declare(Feature.REUSE, Use.READ, "Module.compile changes a module's call", _MODULE, "_compiled_call_impl"),
    *declare(Feature.FAST_DISPATCH, Use.OVERRIDDEN, "PyTorch's wrapper around each operation is slow",
        "torch.utils._python_dispatch:TorchDispatchMode", "_should_skip_dynamo() since 2.16"),
    *declare(Feature.FAST_DISPATCH, Use.READ, "torch.compile must still skip the recorder", "torch._C:_dynamo.eval_frame",
        "set_code_exec_strategy since 2.16", "_FrameAction since 2.16", "_FrameExecStrategy since 2.16"),
    *declare(Feature.COMPILED_MODELS, Use.READ, "the cluster runs the uncompiled code", "torch._dynamo.eval_frame",
        "._orig_mod", "._torchdynamo_orig_callable", "._is_torch_compile since 2.16"),
]

_LOCAL_WEIGHTS = [
    *declare(Feature.DIRTY_FLAGS, Use.READ, "it sets the copy-on-write mark", "torch", "_lazy_clone"),
    *declare(Feature.DIRTY_FLAGS, Use.READ, "a write removes the copy-on-write mark", "torch._C", "_is_cow_tensor"),
    *declare(Feature.DIRTY_FLAGS, Use.READ, "it marks a read-only mapping of a file", "comfy.utils",
        "._comfy_tensor_mmap_refs since 0.18"),
    *declare(Feature.RUN_ON_CLUSTER, Use.REPLACED, "ComfyUI loads and unloads the original modules", _MANAGEMENT,
        _LOAD_MODELS, "free_memory(memory_required, device, ...)"),
    *declare(Feature.RUN_ON_CLUSTER, Use.READ, _MEMORY_STATE, "comfy.model_patcher",
        "._v since 0.12", "._v_signature since 0.12", "._v_block since 0.33", "._pin_state since 0.23", "._pins since 0.30"),
    *declare(Feature.RUN_ON_CLUSTER, Use.READ, _MEMORY_STATE, "comfy.ops",
        "._v_weight since 0.14", "._v_bias since 0.14", "._prefetch since 0.21"),
    *declare(Feature.RUN_ON_CLUSTER, Use.READ, _MEMORY_STATE, "comfy.pinned_memory", "._pin optional"),
    *declare(Feature.RUN_ON_CLUSTER, Use.READ, "a quantised weight is uploaded with its scale", "comfy_kitchen.tensor.base",
        "._qdata", "._params", "._layout_cls"),
    *declare(Feature.RUN_ON_CLUSTER, Use.READ, "these buffers are not weights", _MODULE, "._non_persistent_buffers_set"),
]

_SHORTCUTS = [
    *declare(Feature.SPLIT_STEPS, Use.READ, _KNOWN_CODE, "comfy.samplers",
        "_calc_cond_batch(model, conds, x_in, timestep, model_options)", "_calc_cond_batch_outer(...)",
        "sampling_function optional"),
    *declare(Feature.SPLIT_STEPS, Use.READ, _KNOWN_CODE, "comfy.model_base:BaseModel", "apply_model(...)", "_apply_model(...)"),
    *declare(Feature.SPLIT_STEPS, Use.READ, _KNOWN_CODE, _PATCHER, "prepare_state(...)"),
    *declare(Feature.TILES, Use.REPLACED, "a rehearsal lists the tiles", "comfy.utils",
        "tiled_scale_multidim(samples, function, ..., output_device=, pbar=)"),
    *declare(Feature.TILES, Use.OVERRIDDEN, "their three passes overlap", "comfy.sd:VAE",
        "decode_tiled_(...)", "encode_tiled_(...)"),
    *declare(Feature.LISTS, Use.REPLACED, "a rehearsal lists the items", "execution", _GET_OUTPUT_DATA),
    *declare(Feature.WINDOWS, Use.REPLACED, "a rehearsal lists the windows", "comfy.context_windows:IndexListContextHandler",
        "execute(calc_cond_batch, model, conds, x_in, timestep, model_options)"),
    *declare(Feature.WINDOWS, Use.READ, "the remaining steps are the demand for replicas",
        "comfy.context_windows:IndexListContextHandler", "._step"),
]

_SWITCH_HOOKS = [
    *declare(Feature.LOOKAHEAD, Use.REPLACED, "a prompt takes its job and its loaders when it begins", "execution:PromptExecutor",
        "execute(prompt, prompt_id, extra_data=, execute_outputs=)", "add_message(event, data, ...)"),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, "a node that has lost the cluster continues on ComfyUI's model", "execution",
        _GET_OUTPUT_DATA),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, "a sampler keeps its key whichever loaders it has",
        "comfy_execution.caching:CacheKeySetInputSignature", "async get_node_signature(dynprompt, node_id)"),
    *declare(Feature.LOOKAHEAD, Use.READ, "it computes the keys of the user's prompt",
        "comfy_execution.caching:CacheKeySetInputSignature", "__init__(dynprompt, node_ids, is_changed_cache)"),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, _OVERLAY, "execution", "ExecutionList"),
    *declare(Feature.LOOKAHEAD, Use.OVERRIDDEN, _OVERLAY, "comfy_execution.graph:ExecutionList",
        "__init__(dynprompt, ...)", "get_cache(from_node_id, to_node_id) since 0.11", ".dynprompt", ".staged_node_id"),
    *declare(Feature.LOOKAHEAD, Use.OVERRIDDEN, _OVERLAY, "comfy_execution.graph:DynamicPrompt",
        "get_node(node_id)", "has_node(node_id)", "all_node_ids()", "get_real_node_id(node_id)",
        "get_display_node_id(node_id)"),
    *declare(Feature.LOOKAHEAD, Use.OVERRIDDEN, _OVERLAY, "comfy_execution.caching:BasicCache",
        "async set_prompt(dynprompt, node_ids, is_changed_cache)"),
    *declare(Feature.LOOKAHEAD, Use.OVERRIDDEN, _OVERLAY, "execution:IsChangedCache", ".dynprompt"),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, "a child saves into its scratch folder", "folder_paths",
        "get_save_image_path(filename_prefix, output_dir, ...)"),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, "it includes the children's GPU memory", _MANAGEMENT, "EXTRA_RESERVED_VRAM"),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, "ComfyUI and its direct children share it", _MANAGEMENT, "MAX_PINNED_MEMORY optional"),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, _WEIGHT_COPIES, _MANAGEMENT, "ensure_pin_budget(size, ...) optional"),
    *declare(Feature.LOOKAHEAD, Use.READ, _WEIGHT_COPIES, _MANAGEMENT, "loaded_models()",
        "free_pins(size, ...) optional", "ensure_pin_registerable(size, ...) optional", "TOTAL_PINNED_MEMORY optional"),
    *declare(Feature.LOOKAHEAD, Use.READ, _WEIGHT_COPIES, "comfy.memory_management", "RAM_CACHE_HEADROOM optional"),
    *declare(Feature.LOOKAHEAD, Use.READ, _WEIGHT_COPIES, "comfy.model_patcher", ".loaded_ram_size optional"),
    *declare(Feature.LOOKAHEAD, Use.OVERRIDDEN, "other threads may use the GPU of an idle ComfyUI", "execution:PromptQueue",
        "get(...) since 0.11"),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, "a direct child notices a fallback to any method for tiles", "comfy.sd:VAE",
        "decode_tiled_(...) optional", "encode_tiled_(...) optional"),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, "a guest child sees only the files of its job", "folder_paths",
        "get_filename_list(folder_name)", "get_full_path(folder_name, filename)"),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, "a guest child follows the sender's precision", _ARGUMENTS, "fast optional"),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, "they show the forwards that other GPUs could share", "comfy.samplers",
        "calc_cond_batch(...)", "_calc_cond_batch_outer(...) optional"),
    *declare(Feature.LOOKAHEAD, Use.OVERRIDDEN, "the loaders also list the files of other PCs", "nodes", ".INPUT_TYPES optional"),
    *declare(Feature.LOOKAHEAD, Use.OVERRIDDEN, "the loaders also list the files of other PCs", "comfy_api.latest._io",
        ".define_schema optional", ".options optional"),
    *declare(Feature.LOOKAHEAD, Use.READ, "such a wrapper keeps context windows from overlapping", _WRAPPERS, "CALC_COND_BATCH"),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, "a guest child reads no pickle", "torch", "load optional"),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, "a direct child begins with ComfyUI's setting", "torch.backends.cuda:matmul",
        "allow_fp16_accumulation optional"),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, "a direct child observes its nodes", "torch", "manual_seed optional"),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, "a direct child observes its nodes", "torch.cuda",
        "reset_peak_memory_stats optional"),
    *declare(Feature.LOOKAHEAD, Use.READ, "a direct child tests it", "comfy.ldm.modules.attention", "optimized_attention(...)"),
    *declare(Feature.LOOKAHEAD, Use.OVERRIDDEN, "a new prompt wakes the dispatcher", "server:PromptServer", "queue_updated()"),
    *declare(Feature.LOOKAHEAD, Use.OVERRIDDEN, "they report the running sampler", "comfy_execution.progress:ProgressHandler",
        "start_handler(node_id, state, prompt_id)", "update_handler(node_id, value, max_value, ...)"),
    *declare(Feature.LOOKAHEAD, Use.OVERRIDDEN, "a child follows its executor's events", _PROMPT_SERVER,
        "send_sync(event, data, sid=)"),
    *declare(Feature.LOOKAHEAD, Use.OVERRIDDEN, "an idle ComfyUI frees GPU memory on its execution thread",
        "execution:PromptQueue", "get_flags(reset=)"),
]

# Use my other GPUs needs ComfyUI 0.18 or later. Installation.install has its own notice for older versions.
_SWITCH_READS = [
    *declare(Feature.LOOKAHEAD, Use.READ, "the dispatcher starts with the server", _PROMPT_SERVER,
        ".app", ".prompt_queue", ".client_id"),
    *declare(Feature.LOOKAHEAD, Use.READ, "the dispatcher and the report read the queue", "execution:PromptQueue",
        ".mutex", ".queue", ".currently_running", ".history", "set_flag(name, data)"),
    *declare(Feature.LOOKAHEAD, Use.READ, "the hooks follow ComfyUI's executor, and a child has its own", _EXECUTOR,
        "__init__(server, cache_type=, cache_args=) since 0.11", "reset()", ".cache_type", ".caches", ".success",
        ".status_messages", ".history_result"),
    *declare(Feature.LOOKAHEAD, Use.READ, "a node continues elsewhere after it has run out of memory", _MANAGEMENT,
        "OOM_EXCEPTION", "is_oom(e) optional", "unload_all_models()"),
    *declare(Feature.LOOKAHEAD, Use.READ, "they are the executor's events", "execution",
        ".execution_cached", ".execution_success", ".execution_error", ".execution_interrupted", ".executing",
        ".display_node"),
    *declare(Feature.LOOKAHEAD, Use.READ, "nothing is sampled ahead without a cache", "execution:CacheType",
        "CLASSIC", "NONE since 0.11"),
    *declare(Feature.LOOKAHEAD, Use.READ, "they are the executor's caches", "execution:CacheSet",
        ".outputs", ".objects", ".all"),
    *declare(Feature.LOOKAHEAD, Use.READ, "it holds a node's outputs", "execution:CacheEntry", ".outputs since 0.3.68"),
    *declare(Feature.LOOKAHEAD, Use.READ, "outputs are read and stored without cache providers",
        "comfy_execution.caching:BasicCache",
        "get_local(node_id) since 0.18", "set_local(node_id, value) since 0.18", ".cache_key_set"),
    *declare(Feature.LOOKAHEAD, Use.READ, "a served node's key is remembered", "comfy_execution.caching:CacheKeySet",
        "get_data_key(node_id)"),
    *declare(Feature.LOOKAHEAD, Use.READ, "the keys of the user's prompt include IS_CHANGED",
        "comfy_execution.caching:CacheKeySetInputSignature", ".is_changed_cache"),
    *declare(Feature.LOOKAHEAD, Use.READ, "the keys of the user's prompt include IS_CHANGED", "execution:IsChangedCache",
        "__init__(prompt_id, dynprompt, outputs_cache)", "async get(node_id)"),
    *declare(Feature.LOOKAHEAD, Use.READ, "a rewritten prompt is recognised", "comfy_execution.graph:DynamicPrompt",
        "__init__(original_prompt)", ".original_prompt"),
    *declare(Feature.LOOKAHEAD, Use.READ, _EARLY_NODES, "execution",
        "get_input_data(inputs, class_def, unique_id, ...)",
        "async get_output_data(prompt_id, unique_id, obj, input_data_all, ..., v3_data=) since 0.11",
        "async _async_map_node_over_list(prompt_id, unique_id, obj, input_data_all, func, ..., v3_data=) since 0.11",
        ".get_cache since 0.11"),
    *declare(Feature.LOOKAHEAD, Use.READ, _EARLY_NODES, "comfy_execution.graph",
        "get_input_info(class_def, input_name, ...)"),
    *declare(Feature.LOOKAHEAD, Use.READ, "the page sends prompts that are not queued", "execution",
        "async validate_prompt(prompt_id, prompt, partial_execution_list)"),
    *declare(Feature.LOOKAHEAD, Use.READ, "they tell whether a node may run early or twice", "execution",
        ".OUTPUT_NODE", ".IS_CHANGED", ".check_lazy_status"),
    *declare(Feature.LOOKAHEAD, Use.READ, "it names the pack of a node class", "nodes", ".RELATIVE_PYTHON_MODULE"),
    *declare(Feature.LOOKAHEAD, Use.READ, "a turn follows its prompt's progress", "comfy_execution.progress",
        "add_progress_handler(handler)"),
    *declare(Feature.LOOKAHEAD, Use.READ, "a turn follows its prompt's progress", "comfy_execution.progress:ProgressHandler",
        "__init__(name)"),
    *declare(Feature.LOOKAHEAD, Use.READ, "a child reports its steps", "comfy.utils",
        "set_progress_bar_enabled(enabled)", "set_progress_bar_global_hook(function)"),
    *declare(Feature.LOOKAHEAD, Use.READ, "a job can be cancelled", "nodes", "interrupt_processing(value=)"),
    *declare(Feature.LOOKAHEAD, Use.READ, "Cancel reaches a node that runs early", _MANAGEMENT,
        "interrupt_current_processing(value=)"),
    *declare(Feature.LOOKAHEAD, Use.READ, _GPU_BUDGET, _MANAGEMENT, "get_total_memory(dev=, ...)"),
    *declare(Feature.LOOKAHEAD, Use.READ, "a child loads a model before Run", _MANAGEMENT, _LOAD_MODELS),
    *declare(Feature.LOOKAHEAD, Use.READ, "a forecast needs ComfyUI's memory", _MANAGEMENT, "total_ram", "total_vram"),
    *declare(Feature.LOOKAHEAD, Use.READ, _GPU_BUDGET, "comfy.memory_management", "aimdo_enabled since 0.15"),
    *declare(Feature.LOOKAHEAD, Use.READ, _HANDOVER, "comfy_execution.caching:BasicCache", ".cache"),
    *declare(Feature.LOOKAHEAD, Use.READ, _HANDOVER, "comfy_execution.caching:CacheKeySet", ".keys"),
    *declare(Feature.LOOKAHEAD, Use.READ, _HANDOVER, "comfy.controlnet", ".control_model_wrapped optional"),
    *declare(Feature.LOOKAHEAD, Use.READ, _CHECK, "comfy.samplers", "calc_cond_batch(...)"),
    *declare(Feature.LOOKAHEAD, Use.READ, _CHECK, "comfy.samplers:CFGGuider",
        "__init__(model_patcher)", "inner_set_conds(conds)", "sample(noise, latent_image, sampler, sigmas, ...)",
        ".original_conds", ".inner_model"),
    *declare(Feature.LOOKAHEAD, Use.READ, _CHECK, "comfy.samplers:KSAMPLER", ".sampler_function"),
    *declare(Feature.LOOKAHEAD, Use.READ, "a check notices a changed model", _PATCHER, ".weight_wrapper_patches"),
    *declare(Feature.LOOKAHEAD, Use.READ, "a check notices a changed model", "comfy.model_base:BaseModel",
        "get_dtype()", ".manual_cast_dtype"),
    *declare(Feature.LOOKAHEAD, Use.READ, "the setup's manager asks ComfyUI for its state", _ARGUMENTS,
        "listen", "port", "tls_keyfile", "tls_certfile"),
    *declare(Feature.LOOKAHEAD, Use.READ, "the agent must see the GPUs that these flags hide", _ARGUMENTS,
        "cuda_device optional", "default_device optional", "oneapi_device_selector optional"),
    *declare(Feature.LOOKAHEAD, Use.READ, "nothing is sampled ahead without a cache", _ARGUMENTS, "cache_none"),
    *declare(Feature.LOOKAHEAD, Use.READ, "a job sends its steps only for previews", _ARGUMENTS,
        "preview_method optional"),
    *declare(Feature.LOOKAHEAD, Use.READ, "a replaced loader stores its weights as ComfyUI's would", _ARGUMENTS,
        "fp8_e4m3fn_unet", "fp8_e5m2_unet", "fp8_e4m3fn_text_enc", "fp8_e5m2_text_enc", "force_fp32"),
    *declare(Feature.LOOKAHEAD, Use.READ, "they change only the rounding of a replaced loader", _ARGUMENTS,
        "fp16_unet optional", "bf16_unet optional", "fp32_unet optional", "fp64_unet optional", "fp16_vae optional",
        "bf16_vae optional", "fp32_vae optional", "fp16_text_enc optional", "bf16_text_enc optional",
        "fp32_text_enc optional"),
    *declare(Feature.LOOKAHEAD, Use.READ, _WRAPPED, "comfy.sd",
        "load_diffusion_model", "load_diffusion_model_state_dict", "load_checkpoint_guess_config",
        "load_state_dict_guess_config"),
    *declare(Feature.LOOKAHEAD, Use.READ, "a job's cap follows the size of its latent", "comfy.nested_tensor",
        "NestedTensor optional", ".tensors optional"),
    *declare(Feature.LOOKAHEAD, Use.READ, "the setup finds ComfyUI's folder", "folder_paths", "base_path optional"),
    *declare(Feature.LOOKAHEAD, Use.READ, "jobs name model files, and keep their answers in files", "folder_paths",
        "get_temp_directory()", "get_input_directory()", "get_output_directory()", "get_filename_list(folder_name)"),
    *declare(Feature.BUFFER_RELEASE, Use.READ, _AFTER_NODE, _MANAGEMENT, "reset_cast_buffers() since 0.20"),
    *declare(Feature.BUFFER_RELEASE, Use.READ, _AFTER_NODE, "comfy.model_prefetch", "cleanup_prefetch_queues() since 0.21"),
    *declare(Feature.VRAM_HEADROOM, Use.READ, _GPU_BUDGET, "comfy_aimdo.control",
        "lib since 0.26", ".set_simple_vram_headroom since 0.26"),
    *declare(Feature.VRAM_HEADROOM, Use.READ, _GPU_BUDGET, _ARGUMENTS, "reserve_vram"),
]

_NODE_OUTPUTS = [
    *declare(Feature.NODE_OUTPUTS, Use.REPLACED, _CACHED_CALL, "comfy.samplers:CFGGuider",
        "sample(noise, latent_image, sampler, sigmas, ..., callback=, disable_pbar=)"),
    *declare(Feature.NODE_OUTPUTS, Use.REPLACED, _CACHED_CALL, "comfy.sd:CLIP", "encode_from_tokens(...)"),
    *declare(Feature.NODE_OUTPUTS, Use.REPLACED, _CACHED_CALL, "comfy.sd:VAE",
        "decode(...)", "decode_tiled(...)", "encode(...)", "encode_tiled(...)"),
    *declare(Feature.NODE_OUTPUTS, Use.REPLACED, _CACHED_CALL, "comfy.clip_vision:ClipVisionModel",
        "encode_image(...)"),
    *declare(Feature.NODE_OUTPUTS, Use.READ, "it holds an encoded image", "comfy.clip_vision", "Output optional"),
    *declare(Feature.NODE_OUTPUTS, Use.READ, "a prompt shows the steps of its job", "comfy.utils",
        "ProgressBar optional"),
    *declare(Feature.NODE_OUTPUTS, Use.READ, "an adopted sampler shows previews", "latent_preview",
        "prepare_callback optional"),
    *declare(Feature.NODE_OUTPUTS, Use.READ, "a sampler's node calls it after the sampling",
        "comfy.model_base:BaseModel", "process_latent_out optional"),
    *declare(Feature.NODE_OUTPUTS, Use.READ, "it runs before the call", "comfy.sample", "sample optional"),
    *declare(Feature.NODE_OUTPUTS, Use.READ, "it runs before the call", "comfy.samplers", "sample optional"),
    *declare(Feature.NODE_OUTPUTS, Use.READ, "a key covers the changes of a model", _PATCHER,
        ".patches", ".hook_patches", ".forced_hooks", ".backup", ".object_patches_backup"),
    *declare(Feature.NODE_OUTPUTS, Use.READ, "a key follows a model that a node loads again and compiles", _PATCHER,
        ".parent optional", "is_dynamic() optional", ".wrappers", ".callbacks since 0.11"),
]

# ComfyUI's own process checks these, so that a child which cannot work is never started.
_CHILD = [
    *declare(Feature.LOOKAHEAD, Use.READ, _CHILD_START, "comfy.options", "enable_args_parsing()"),
    *declare(Feature.LOOKAHEAD, Use.READ, _CHILD_START, "comfy.cli_args", "parser"),
    *declare(Feature.LOOKAHEAD, Use.READ, _CHILD_START, "main", "start_comfyui(asyncio_loop)"),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, "a child has its own executor", "main", "prompt_worker"),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, "it fails unless main.py runs as a program", "main",
        "cuda_malloc_warning optional"),
    *declare(Feature.LOOKAHEAD, Use.READ, _CHILD_PACKS, "hook_breaker_ac10a0", "save_functions()", "restore_functions()"),
    *declare(Feature.LOOKAHEAD, Use.READ, _CHILD_PACKS, "nodes", "async load_custom_node(module_path, ignore)"),
    *declare(Feature.LOOKAHEAD, Use.READ, _CHILD_PACKS, _MANAGEMENT, "set_cudnn_benchmark() optional"),
    *declare(Feature.LOOKAHEAD, Use.READ, "a child has the parent's folders", "folder_paths",
        "set_input_directory(input_dir)", "set_output_directory(output_dir)", "set_user_directory(user_dir)"),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, "a child must leave the user's packs, files and logs alone", _ARGUMENTS,
        "disable_all_custom_nodes", "whitelist_custom_nodes", "temp_directory", "front_end_root", "verbose"),
    *declare(Feature.LOOKAHEAD, Use.REPLACED, "a child needs none of these parts, and releases differ in them", _ARGUMENTS,
        "disable_api_nodes optional", "disable_partner_nodes optional", "enable_manager optional", "enable_agent optional",
        "enable_assets optional", "enable_asset_hashing optional", "disable_assets optional", "database_url optional",
        "auto_launch optional", "quick_test_for_ci optional", "extra_model_paths_config optional",
        "enable_dynamic_vram optional", "disable_dynamic_vram optional"),
]

_SERVER = [
    *declare(Feature.NODE_TEXTS, Use.READ, "a slow step says why", _PROMPT_SERVER,
        "send_progress_text(text, node_id, ...)", ".last_node_id"),
    *declare(Feature.NODE_TEXTS, Use.READ, "it names the node of a prompt without a client", "comfy_execution.progress",
        "global_progress_registry optional"),
    *declare(Feature.UNLOAD, Use.OVERRIDDEN, "the flags carry the user's request", "execution:PromptQueue", "get_flags(reset=)"),
    *declare(Feature.UNLOAD, Use.READ, "a late request is dropped", "execution:PromptQueue", ".task_counter optional"),
    *declare(Feature.INPUT_COPIES, Use.READ, "each prompt marks its copies as used", "server:PromptServer",
        "add_on_prompt_handler(handler)"),
    *declare(Feature.INPUT_COPIES, Use.READ, "they hold the copies", "folder_paths",
        "get_input_directory()", "get_output_directory()", "get_temp_directory()"),
    *declare(Feature.BORROWING, Use.READ, "it is part of the need", _MANAGEMENT, "extra_reserved_memory()"),
    *declare(Feature.BORROWING, Use.REPLACED, "it receives the working memory of a local model", _MANAGEMENT, _LOAD_MODELS),
    *declare(Feature.CFG_SPLIT, Use.REPLACED, "it would copy a MODEL of the cluster to each local GPU", "comfy.multigpu",
        "create_multigpu_deepclones(model, ...) since 0.23"),
    *declare(Feature.INTERRUPT, Use.REPLACED, "it also wakes the threads that wait for forwards", _MANAGEMENT,
        "interrupt_current_processing(value=)"),
]

# The public names that the pack's start, its models and its nodes read or call.
_PUBLIC = [
    *declare(Feature.PACK, Use.READ, _AT_START, _PROMPT_SERVER, ".instance", ".routes"),
    *declare(Feature.PACK, Use.READ, _AT_START, "folder_paths",
        "folder_names_and_paths", "get_folder_paths(folder_name)", "get_user_directory()"),
    *declare(Feature.PACK, Use.REPLACED, "a worker of the Helm chart sets it to a folder with its volumes' files", "folder_paths",
        "models_dir optional"),
    *declare(Feature.PACK, Use.READ, _AT_START, "nodes", "NODE_CLASS_MAPPINGS"),
    *declare(Feature.PACK, Use.READ, _AT_START, _WRAPPERS,
        "APPLY_MODEL", "CALC_COND_BATCH", "DIFFUSION_MODEL", "OUTER_SAMPLE", "SAMPLER_SAMPLE"),
    *declare(Feature.PACK, Use.READ, _AT_START, "comfy.patcher_extension:CallbacksMP", "ON_PREPARE_STATE"),
    *declare(Feature.MODELS, Use.READ, "a sampling runs inside ComfyUI's wrappers", "comfy.patcher_extension:WrapperExecutor",
        "new_class_executor(original, class_obj, wrappers, ...)", ".class_obj"),
    *declare(Feature.MODELS, Use.READ, "a sampling's wrapper reads its guider", "comfy.samplers:CFGGuider",
        ".model_patcher", ".conds", ".model_options", ".cfg"),
    *declare(Feature.MODELS, Use.READ, "a MODEL of the cluster is a ModelPatcher", _PATCHER,
        ".model", ".load_device", ".offload_device", ".patches", ".patches_uuid", ".object_patches", ".attachments",
        ".injections", ".wrappers", ".hook_patches", ".current_hooks", ".forced_hooks", "loaded_size()"),
    *declare(Feature.MODELS, Use.READ, "a MODEL of the cluster has ComfyUI's own BaseModel", "comfy.model_base:BaseModel",
        ".diffusion_model", ".model_sampling", ".current_patcher"),
    *declare(Feature.MODELS, Use.READ, "Cancel ends every wait", _MANAGEMENT,
        "InterruptProcessingException", "throw_exception_if_processing_interrupted()"),
    *declare(Feature.MODELS, Use.READ, "a sampling frees ComfyUI's GPU for a local agent", _MANAGEMENT,
        "get_torch_device()", "get_free_memory(dev=, torch_free_too=)", "free_memory(memory_required, device, ...)",
        "loaded_models()", "soft_empty_cache()"),
    *declare(Feature.RUN_ON_CLUSTER, Use.READ, "the original modules are unloaded", _MANAGEMENT, "current_loaded_models"),
    *declare(Feature.RUN_ON_CLUSTER, Use.READ, _LOCAL_GPU, "comfy.ldm.modules.diffusionmodules.model",
        "normal_attention optional", "pytorch_attention optional", "xformers_attention optional"),
    *declare(Feature.RECORDING, Use.READ, _LOCAL_GPU, "comfy.ldm.modules.attention", "attention_pytorch"),
    *declare(Feature.RECORDING, Use.READ, _LOCAL_GPU, "comfy.ops", "disable_weight_init", "manual_cast"),
    *declare(Feature.SINGLE_NODES, Use.READ, _IN_NODE, _ARGUMENTS, "fast"),
    *declare(Feature.SINGLE_NODES, Use.READ, _IN_NODE, "comfy.conds", "CONDConstant"),
    *declare(Feature.SINGLE_NODES, Use.READ, _IN_NODE, "comfy.lora",
        "calculate_weight(patches, weight, key, ..., original_weights=)"),
    *declare(Feature.SINGLE_NODES, Use.READ, _IN_NODE, "comfy.model_detection",
        "model_config_from_unet(state_dict, unet_key_prefix, ...)"),
    *declare(Feature.SINGLE_NODES, Use.READ, _IN_NODE, _MANAGEMENT, "OOM_EXCEPTION"),
    *declare(Feature.SINGLE_NODES, Use.READ, "a refusal names the model's family", "comfy.model_sampling",
        "StableCascadeSampling optional", "COSMOS_RFLOW optional", "EDM optional", "EPS optional"),
    *declare(Feature.SINGLE_NODES, Use.READ, "reports and stored times name the version", "comfyui_version",
        "__version__ optional"),
    *declare(Feature.SINGLE_NODES, Use.READ, _FOREIGN_MERGE, "comfy.weight_adapter.base", "weight_decompose optional"),
    *declare(Feature.SINGLE_NODES, Use.READ, _FOREIGN_MERGE, "comfy.weight_adapter.base:WeightAdapterBase",
        "calculate_weight optional", "h optional", "g optional", "bypass_forward optional"),
    *declare(Feature.SINGLE_NODES, Use.READ, _IN_NODE, "comfy.samplers",
        "SAMPLER_NAMES", "sampler_object(name)"),
    *declare(Feature.SINGLE_NODES, Use.READ, _IN_NODE, "comfy.sd",
        "CLIPType", "load_clip(ckpt_paths, embedding_directory=, clip_type=, model_options=)",
        "load_diffusion_model(unet_path)", "load_checkpoint_guess_config(ckpt_path, output_vae=, output_clip=, ...)",
        "load_diffusion_model_state_dict(sd, ...)",
        ".comfy_has_chunked_io optional", ".comfy_decode_estimate_is_reliable optional", ".preferred_decode_tile optional"),
    *declare(Feature.SINGLE_NODES, Use.READ, _IN_NODE, "comfy.weight_adapter.bypass", "BypassForwardHook optional"),
    *declare(Feature.SINGLE_NODES, Use.READ, _IN_NODE, "comfy_execution.graph", "ExecutionBlocker"),
    *declare(Feature.SINGLE_NODES, Use.READ, _IN_NODE, "folder_paths",
        "get_filename_list(folder_name)", "get_full_path(folder_name, filename)", "get_input_directory()",
        "get_output_directory()", "get_temp_directory()"),
    *declare(Feature.SINGLE_NODES, Use.READ, _IN_NODE, "nodes", "CLIPLoader", "DualCLIPLoader", "VAELoader"),
]
# fmt: on

ENTRIES = (
    *(_PATCHERS + _LOADING + _PARTS + _RECORDING + _LOCAL_WEIGHTS + _SHORTCUTS),
    *(_PUBLIC + _SWITCH_HOOKS + _SWITCH_READS + _NODE_OUTPUTS + _CHILD + _SERVER),
)
