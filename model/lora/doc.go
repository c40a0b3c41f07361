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
package lora
