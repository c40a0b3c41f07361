// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package wan

import "github.com/distorch/distorch/model/arch"

// refuseOtherClass returns an error that names the model, if the file's configuration selects a ComfyUI class that
// this family does not compute (comfy/supported_models.py). Some of these models have exactly the tensors of a
// supported one.
func refuseOtherClass(config arch.TransformerConfig) error {
	modelType, _ := config["model_type"].(string)
	name := map[string]string{
		"animate2": "WAN Animate 2", "flow_rvs": "FlowRVS", "animate": "WAN Animate", "s2v": "WAN S2V",
		"humo": "HuMo", "scail": "SCAIL", "scail2": "SCAIL-2", "wandancer": "WanDancer",
	}[modelType]
	if name == "" {
		return nil
	}
	return arch.Unsupported("variant", "this is %s, by its metadata key config; %s", name, runs)
}

// checkConfig refuses a configuration with which ComfyUI computes something else
// than the model that the tensors describe.
func (f Model) checkConfig(config arch.TransformerConfig) error {
	computed := map[string]any{
		"image_model": "wan2.1", "model_type": f.modelType(), "patch_size": []int{1, patch, patch}, "freq_dim": sinusoid, "eps": eps,
		"qk_norm": true, "cross_attn_norm": true, "dim": f.Hidden, "ffn_dim": f.MLP, "num_heads": f.Heads, "num_layers": f.Blocks,
		"in_dim": f.Channels + f.Concat, "out_dim": f.Channels,
	}
	// Alibaba's configurations have other names for three of the plain models.
	if t := config["model_type"]; t == "i2v" && f.Concat > 0 && f.Camera == 0 || t == "flf2v" && f.Positions || t == "ti2v" && f.framewise() {
		delete(computed, "model_type")
	}
	return config.Require(f.variant(), computed)
}

// modelType returns the model_type that ComfyUI detects from this model's tensors.
func (f Model) modelType() string {
	switch {
	case f.Control > 0:
		return "vace"
	case f.Camera > 0 && f.Image > 0:
		return "camera"
	case f.Camera > 0:
		return "camera_2.2"
	case f.Image > 0:
		return "i2v"
	}
	return "t2v"
}
