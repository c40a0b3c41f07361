// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

// Caches describes the caches of a causal model, whose memory is in [Cost.Cache]. The block table has the work
// of a forward with full caches and a known prompt. The solver uses Caches only for messages.
type Caches struct {
	Size   string // such as "window=9, sink=3 and caches=1"
	Advice string // how to make the caches smaller
	// Reading is the work that a forward of the whole model saves while the caches are empty.
	Reading Cost
	// Prompt is the additional, step-invariant work of the first forward with a prompt.
	Prompt Cost
}

// cacheBytes returns the memory of the caches of all blocks.
func (m Model) cacheBytes() (n Bytes) {
	for _, r := range m.Runs {
		n += Bytes(r.Count) * r.Block.Cache
	}
	return n
}
