// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package ranks implements tensor parallelism. Each rank, a device, holds a slice of every weight
// of a stage's blocks. After each step of a block the ranks all-gather their columns, or exchange
// partial sums if Config.Sums is set. With the all-gather, the native engine's output is
// bit-identical to a single device's.
//
// The agent, agent/members and verify import this package. It uses agent/stage for each rank's
// weights and model/graph/columns for the partitioned graph. It must not import the wire types or
// the transport. Ranks on one node copy between engine sessions. Ranks of a multi-node group, an
// Island, use an Exchange.
//
// A Group owns one stage.Stage for each rank. The head and entry segments run on every rank, and
// the tail on the first rank only. All ranks finish a step before its results are copied. The
// copies may overlap the next step and finish before the one after that, and their source memory
// is not reused until then. Step-invariant steps run first, and their results stay in each
// device's step cache.
//
// FLUX.1's double and single blocks all-gather 5 and 3 times, and WAN's blocks 8 times. Partial
// sums usually transfer fewer bytes with two ranks, and rarely with four.
package ranks
