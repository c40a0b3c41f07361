// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package recording turns graphs of PyTorch operations that a client recorded into models that the
// planner and the stage runtime know.
//
// Parse checks the structure of an untrusted graph. NewTable derives a block table from one or
// more graphs: the weights of each block, and the memory and work of a forward. A deployment is
// placed and loaded by its table. Table.Bind cuts a graph into one piece for each block, so that
// graphs can change between steps while the plan stays.
//
// The package relies on each call's statements about its results, aliases and writes. The PyTorch
// worker verifies these statements before it computes. Only the cost estimate knows operations by name.
//
// The coordinator and the agent import it. It is pure and imports only packages of model.
//
// # Blocks and cuts
//
// A block is the weights that share a name up to its first number, such as double_blocks.7. Small
// modules join the block before them. An operation that reads weights runs in the block that has
// them. The order of recording does not matter, so a ControlNet's blocks alternate with the
// model's. Other operations go to the side of a cut where fewer bytes cross it.
//
// A value that is made of weights alone, such as a weight with a merged LoRA, is computed once when
// its block is loaded, and replaces the weight. A text encoder keeps its merged weights in 16 bits,
// and converts them to float32 in every call, as ComfyUI does. When the table changes, the agent
// keeps a loaded weight only if the file's content, the tensor, its dtype and the operations that
// merged it are all equal.
package recording
