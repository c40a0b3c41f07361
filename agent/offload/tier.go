// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package offload

import (
	"context"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/footprint"
	"github.com/distorch/distorch/model/tensor"
)

// Kind of a tier, the fastest first.
type Kind = footprint.Kind

// The kinds.
const (
	Device = footprint.Device // the compute device itself
	Donor  = footprint.Donor  // another device of the node
	RAM    = footprint.RAM    // of the node
	Remote = footprint.Remote // another node's RAM
	Disk   = footprint.Disk   // the checkpoint
	kinds  = Disk + 1
)

// Kinds lists them, the fastest first.
func Kinds() []Kind { return []Kind{Device, Donor, RAM, Remote, Disk} }

// Tier assigns a range of a stage's blocks to one kind of memory. Blocks are numbered across all
// runs of the model.
type Tier struct {
	FirstBlock, Blocks int
	Kind               Kind
	Donor              engine.Session // of a Donor
	Place              Place          // of a Remote
}

// Place is another node's RAM.
type Place interface {
	// Name is the node's.
	Name() string
	// Claim reserves memory for blocks of these sizes.
	Claim(ctx context.Context, sizes []tensor.Bytes) (Claim, error)
}

// Claim is memory reserved for blocks in another node's RAM.
type Claim interface {
	// Store keeps the bytes of block i of those that were claimed.
	Store(ctx context.Context, i int, src []byte) error
	// Reader gives block i, which was stored.
	Reader(i int) Reader
	Close()
}

// Reader reads a block from disk or from another node. Reads of different Readers may overlap.
type Reader interface {
	Bytes() tensor.Bytes
	Read(ctx context.Context, dst []byte) error // fills dst[:Bytes()]; every error names the node or file
	Close() error
}
