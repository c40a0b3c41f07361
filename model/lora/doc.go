// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package lora reads LoRA files in all common key styles and applies them to a model. It either rewrites the
// graph so that the LoRA is added at run time with its strength as an input, or merges the LoRA into the
// weights as they are read.
//
// The catalog, the agent, the coordinator, verify and the commands import it. Only [Overlay] reads files. It
// never memory-maps them and holds only the requested ranges in memory.
//
// A file passes through four steps:
//
//   - [Parse] groups the tensors of the header by the weight that they change ([Change]).
//   - [Match] finds those weights in the model ([Patch]) and lists the tensors that cannot be applied.
//   - [Apply] builds the graph and the list of weights that differ from the checkpoint.
//   - [Overlay] provides the bytes of those weights.
//
// # Key styles
//
// The examples are for FLUX.1. Other families use their own layer names in the same patterns.
//
//   - kohya: lora_unet_double_blocks_0_img_attn_qkv, the model's own name with underscores.
//   - diffusers, PEFT: transformer.transformer_blocks.0.attn.to_q. The q, k, v and MLP layers of a single block
//     change their rows of the fused weight. The halves of norm_out.linear are swapped.
//   - ComfyUI: diffusion_model.double_blocks.0.img_attn.qkv. linear1_qkv means the q, k and v rows of a single
//     block's linear1.
//   - BFL: double_blocks.0.img_attn.qkv.
//   - OneTrainer, LyCORIS: lora_transformer_ or lycoris_, and either name with underscores.
//   - XLabs, USO: double_blocks.0.processor.qkv_lora1, proj_lora2, and so on.
//
// A dotted name may have one or more of the prefixes diffusion_model, transformer, base_model, model, unet,
// net, module and _orig_mod. A norm's scale may be named query_norm, query_norm.weight or query_norm.scale. If
// a weight appears under two names, the later style in this order wins: kohya, ComfyUI, diffusers, LyCORIS,
// OneTrainer, BFL.
//
// ComfyUI 0.33 reads fewer styles. In every family it reads the model's own names after diffusion_model, and
// with underscores after lora_unet_. It also reads:
//
//   - FLUX.1, FLUX.2, Chroma: diffusers' names, bare or after transformer, lycoris_ or lora_transformer_. Also
//     BFL's control LoRAs and USO's files.
//   - Stable Diffusion 3.5: diffusers' names after transformer, base_model.model, lycoris_ or
//     lora_transformer_.
//   - Z-Image, Lumina 2, Krea 2: diffusers' names, bare or after diffusion_model, transformer or lycoris_.
//   - Qwen-Image: its own names, bare or after transformer or lycoris_.
//   - HunyuanVideo: Tencent's names after transformer or diffusion_model.
//   - LTX-Video, LTX-2, Mochi: their own names, bare.
//   - WAN: WAN Fun's lora_unet__.
//
// # Key suffixes
//
//   - Low-rank pair: .lora_up.weight and .lora_down.weight, or lora_B and lora_A with or without .weight,
//     .default.weight or another adapter's name. Also _lora.up.weight, .lora.up.weight,
//     .lora_linear_layer.up.weight and XLabs' .up.weight. The matrices may have the dimensions of a
//     convolution.
//   - LoKr: .lokr_w1 and .lokr_w2, each possibly as a pair _a and _b.
//   - LoHa: .hada_w1_a, .hada_w1_b, .hada_w2_a and .hada_w2_b.
//   - DoRA: .dora_scale with any of the above.
//   - Difference: .diff or .w_norm for a matrix, convolution kernel, norm or table, in the shape of ComfyUI's
//     checkpoint. It overrides a pair.
//   - Bias difference: .diff_b, .b_norm or .lora_B.bias for a linear layer, convolution or norm.
//   - Replacement: .set_weight, or a norm's scale under its own name (BFL). It overrides a difference and a
//     pair.
//   - Wider first layer: .reshape_weight for img_in of FLUX.1 and patch_embedding of WAN. The layer gets zero
//     columns.
//   - Alpha: .alpha, in any numeric type. For LoKr it applies only if a factor is a pair.
//
// # Applying a file
//
// Identical blocks share one graph, so blocks that a file does not change add zeros of the same rank. The
// strengths are the model input lora.strength, one number per LoRA, and travel with each step to every stage.
//
// A norm's difference takes one vector in a file that needs operation set 6. In other files it takes two square
// matrices of the norm's width, because that form is part of the graph's digest in stored plans.
//
// A layer's weight and bias are matched separately. Parameters of a module that has submodules are skipped, as
// in ComfyUI. Krea 2's modulation tables are modules of their own, and are patched.
package lora
