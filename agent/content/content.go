// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package content hashes checkpoints, to detect whether two copies are identical and in which
// blocks they differ. It computes a BLAKE3 digest for each block of the model and one for the
// whole.
//
// The agent hashes its files in the background with Hash and caches the results in a Dir. The
// choice and combination of digests is pure. This package must not import the store, the transport
// or an engine.
//
// A block consists of the tensors whose names agree up to the first number, such as
// double_blocks.3. All other tensors share one digest. Each digest is computed over the digests of
// 4 MiB pieces, and the content id is the digest of the blocks' digests.
package content

import (
	"cmp"
	"encoding/binary"
	"encoding/hex"
	"slices"
	"strings"

	"github.com/zeebo/blake3"

	"github.com/distorch/distorch/model/checkpoint"
)

// Version of the digests. Those of two versions say nothing about each other, so
// another one takes another field of the nodes' records.
const Version = 1

// Digest is a BLAKE3.
type Digest [32]byte

// Block is the digest of a block's tensors.
type Block struct {
	Name   string // as tensors begin with it: double_blocks.3; empty: all that is of no block
	Digest Digest
}

// Content is what a checkpoint holds.
type Content struct {
	ID     string // of all of it, hexadecimal digits
	Blocks []Block
	// Sums are of the files as they lie on disk; nil: not known.
	Sums *Sums
}

const (
	// pieceBytes is what is read and hashed at once: a block is hashed as the
	// digests of its pieces, so that several can be in work.
	pieceBytes = 4 << 20
	// maxBlocks and maxName bound what a strange file makes of names; what is
	// beyond them counts as of no block.
	maxBlocks = 1024
	maxName   = 100
)

// BlockOf is the block that a tensor belongs to by its name: all in front of the
// first number and the number. It is empty for tensors of no block.
func BlockOf(tensor string) string {
	for at := 0; at < len(tensor); {
		part, _, more := strings.Cut(tensor[at:], ".")
		end := at + len(part)
		if at > 0 && more && part != "" && strings.Trim(part, "0123456789") == "" {
			if end > maxName {
				return ""
			}
			return tensor[:end]
		}
		at = end + 1
	}
	return ""
}

// piece is a stretch of the file that is of one block.
type piece struct {
	block        int // noBlock: it counts for the sums alone
	part         int
	offset, size int64
}

// cut lists the blocks of a file by their first tensor and its pieces in the
// order of the file. Space between two tensors of a block belongs to it.
func cut(tensors []checkpoint.Tensor) (blocks []string, pieces []piece) {
	tensors = slices.Clone(tensors)
	slices.SortStableFunc(tensors, func(a, b checkpoint.Tensor) int {
		return cmp.Or(cmp.Compare(a.Part, b.Part), cmp.Compare(a.Offset, b.Offset))
	})
	index := map[string]int{}
	var runs []piece
	for _, t := range tensors {
		if t.Size == 0 {
			continue
		}
		name := BlockOf(t.Name)
		i, known := index[name]
		if !known && len(blocks) >= maxBlocks {
			name = ""
			i, known = index[name]
		}
		if !known {
			i = len(blocks)
			index[name], blocks = i, append(blocks, name)
		}
		end := t.Offset + int64(t.Size)
		if n := len(runs); n > 0 && runs[n-1].block == i && runs[n-1].part == t.Part {
			runs[n-1].size = max(runs[n-1].size, end-runs[n-1].offset)
			continue
		}
		runs = append(runs, piece{i, t.Part, t.Offset, int64(t.Size)})
	}
	for _, r := range runs {
		for at := int64(0); at < r.size; at += pieceBytes {
			pieces = append(pieces, piece{r.block, r.part, r.offset + at, min(pieceBytes, r.size-at)})
		}
	}
	return blocks, pieces
}

// combine makes the content of the pieces' digests.
func combine(blocks []string, pieces []piece, digests []Digest) *Content {
	c := &Content{Blocks: make([]Block, len(blocks))}
	hashers := make([]*blake3.Hasher, len(blocks))
	for i := range hashers {
		hashers[i] = blake3.New()
	}
	for i, p := range pieces {
		if p.block == noBlock {
			continue
		}
		_, _ = hashers[p.block].Write(digests[i][:]) // a hash takes every write
	}
	for i, name := range blocks {
		c.Blocks[i].Name = name
		hashers[i].Sum(c.Blocks[i].Digest[:0])
	}
	slices.SortFunc(c.Blocks, func(a, b Block) int { return cmp.Compare(a.Name, b.Name) })
	c.ID = c.id()
	return c
}

// Of is the content of these blocks, in the order of their names.
func Of(blocks []Block, sums *Sums) *Content {
	c := &Content{Blocks: blocks, Sums: sums}
	c.ID = c.id()
	return c
}

// id is the digest of all blocks and their names.
func (c *Content) id() string {
	h := blake3.New()
	_, _ = h.WriteString("distorch content 1")
	var length [8]byte
	for _, b := range c.Blocks {
		binary.LittleEndian.PutUint64(length[:], uint64(len(b.Name)))
		_, _ = h.Write(length[:])
		_, _ = h.WriteString(b.Name)
		_, _ = h.Write(b.Digest[:])
	}
	return hex.EncodeToString(h.Sum(nil))
}
