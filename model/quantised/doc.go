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
package quantised
