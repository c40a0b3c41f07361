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
// The package relies on what each call states about its results, aliases and writes. The PyTorch
// worker verifies these statements before it computes. Only the cost estimate knows operations by name.
//
// The coordinator and the agent import it. It is pure and imports only packages of model.
package recording
