// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package quantised reads quantised checkpoints and presents each weight as one tensor of a block dtype. In the
// file, codes and scales are separate tensors. They are converted to the blocks of model/tensor on reading, a
// few rows at a time.
//
// It supports ComfyUI's layouts (comfy/quant_ops.py, comfy/ops.py) and their predecessors. The format is
// detected for each weight, never for the file as a whole. Formats of other programs are recognised so that
// errors can name them.
//
// model/checkpoint imports it, and other packages import it for [Form]. It must not import a file format: the
// caller's reader does all I/O. The input is untrusted, so lengths are checked before use.
//
// # Formats
//
// The format of a layer L comes from the metadata key _quantization_metadata, otherwise from the JSON tensor
// L.comfy_quant, otherwise from the older marker L.scale_weight. With s as the scale of the row or of the whole
// tensor, an element has this value and dtype:
//
//   - float8_e4m3fn, float8_e5m2: code·s, as F8_E4M3 or F8_E5M2, or as F8_E4M3_B64 if each row has a scale.
//   - int8_tensorwise: code·s, as I8_B64. With convrot it is s·(codes·H), as I8_H256, I8_H64 or I8_H16.
//   - convrot_w4a4, w3a8_int8, asym_w4a8_int8, w5a8_int8, w6a8_int8: the same, with the int8 codes that the
//     narrow codes stand for. The dtype is I4_H… or I4S_H… for 4 bits, and I6S_H… for 5 and 6 bits. Layers with
//     codebooks, F32 scales or groups below 16 use I8_H…. A layer of 3 bits always has a codebook.
//   - mxfp8: code·2^(e − 127), with one e per 32 columns, as F8_MX32.
//   - nvfp4: code·(scale of 16 columns)·(global scale), as F4_NV64. Input factors (pre_quant_scale) are folded
//     into the weight, which is then F32.
//
// H undoes the rotation of each group of G = 16, 64 or 256 columns. It is the Hadamard matrix A⊗A⊗…/√G, with A
// = [+ + + −; + + − +; + − + +; − + + +]. Each value is rounded once to float32, and once more if the compute
// dtype is bf16. Each block holds its scales followed by its codes.
package quantised
