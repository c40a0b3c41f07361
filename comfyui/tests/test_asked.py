# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What ComfyUI may ask of a MODEL, as it was recorded in a real one (models.json): every
node has an answer, and every method someone who gives it.
"""

import json
import os
import unittest

from comfyui.split_model import patcher, refuse

HERE = os.path.dirname(os.path.abspath(__file__))

# Methods of ComfyUI's MODEL that are left as they are, since they
INHERITED = {
    # keep what the sampler reads, and never the model's inside
    "options": """add_callback add_callback_with_key remove_callbacks_with_key get_callbacks get_all_callbacks
        remove_wrappers_with_key get_wrappers get_all_wrappers set_attachments remove_attachments get_attachment
        set_additional_models remove_additional_models get_additional_models_with_key get_additional_models
        get_nested_additional_models disable_model_cfg1_optimization set_model_sampler_cfg_function
        set_model_sampler_post_cfg_function set_model_sampler_pre_cfg_function set_model_sampler_calc_cond_batch_function
        set_model_unet_function_wrapper set_model_denoise_mask_function get_model_object""",
    # set what a recorded graph computes; the form is chosen when a sampling starts
    "recorded": """add_wrapper set_model_attn1_patch set_model_attn2_patch set_model_attn1_replace set_model_attn2_replace
        set_model_attn1_output_patch set_model_attn2_output_patch set_model_input_block_patch
        set_model_input_block_patch_after_skip set_model_output_block_patch set_model_emb_patch
        set_model_forward_timestep_embed_patch set_model_double_block_patch set_model_post_input_patch
        set_model_noise_refiner_patch set_model_middle_block_after_patch set_model_rope_options set_model_patch
        set_model_patch_replace add_weight_wrapper get_injections""",
    # compare and describe MODELs
    "facts": """is_clone clone_has_same_weights get_clone_model_override model_size loaded_size lowvram_patch_counter
        memory_required model_dtype current_loaded_device get_free_memory loaded_ram_size
        pinned_memory_size match_multigpu_clones""",
    # move and patch weights, of which there are none here
    "weights": """model_patches_to model_patches_models model_patches_call_function
        partially_unload partially_unload_ram detach cleanup pin_weight_to_device unpin_weight
        unpin_all_weights calculate_weight eject_model use_ejected pre_run prepare_state
        writable_models""",
    # register weight hooks, or are reached only through patch_hooks, which is overridden
    "hooks": """register_all_hook_patches restore_hook_patches set_hook_mode clean_hooks
        _handle_changed_hook_keyframes get_combined_hook_patches patch_cached_hook_weights clear_cached_hook_weights
        patch_hook_weight_to_device""",
}


class Recorded(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        with open(os.path.join(HERE, "models.json"), encoding="utf-8") as f:
            cls.record = json.load(f)

    def test_every_node_has_an_answer(self):
        self.assertGreater(len(self.record["nodes"]), 100)
        for name, said in self.record["nodes"].items():
            with self.subTest(name):
                if said not in ("equal", "as local"):
                    self.assertRegex(said, "^(distorch|the weights of a distorch MODEL|a distorch MODEL) ")
                    self.assertRegex(said, f"{refuse.WAY_OUT}$|use a local MODEL|, or remove|leave it out$")

    def test_every_method_has_an_answer(self):
        given = {n for names in INHERITED.values() for n in names.split()}
        own = {**vars(patcher.ClusterPatcher), **vars(patcher.RemotePatcher)}
        self.assertEqual([m for m in self.record["methods"] if m not in given and m not in own], [])
        self.assertEqual([m for m in given if m in own], [], "they are overridden, so their reason is another")
