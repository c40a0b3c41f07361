// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamer

import (
	"crypto/sha256"
	"fmt"
	"slices"

	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/tensor"
)

// standbySlack is the number of commits that a log keeps beyond those of a replay. The log advances while a
// standby replays it.
const standbySlack = 16

// geometry describes a rolling cache.
type geometry struct {
	sink, window, chunk int // latent frames
	// exactDepth is the number of latest commits on which the cache's content depends, besides the sink.
	exactDepth int
}

// modelGeometry returns the geometry of a transformer's cache. The keys of the first block depend only on their
// own chunk. Each further block reaches one window further back.
func modelGeometry(sink, window, chunk, blocks int) geometry {
	return geometry{sink, window, chunk, blocks * ceilDiv(window, chunk)}
}

func ceilDiv(a, b int) int { return (a + b - 1) / b }

// replayMode selects the commits that a replay repeats.
type replayMode int

const (
	exactMode replayMode = iota
	quickMode
	// quickBeforeCommit counts the next forward, a clean commit, as the window's last one. The cache is then
	// the same as after a quick replay that follows this commit.
	quickBeforeCommit
)

// depth returns the minimum number of commits behind the sink that a replay repeats.
func (g geometry) depth(isQuick bool) int {
	if isQuick {
		return ceilDiv(g.window, g.chunk)
	}
	return g.exactDepth
}

// period returns the number of commits after which the window's ring is at the same slot again.
func (g geometry) period() int {
	n := 1
	for n*g.chunk%g.window != 0 {
		n++
	}
	return n
}

// position describes one copy of a cache. The zero value is an empty cache.
type position struct {
	state     causal.ID
	next      int  // number of the next commit in the log
	committed int  // latent frames
	isInexact bool // a quick replay has skipped commits
}

// after returns the position that follows the commit of in.
func (p position) after(in Input) position {
	h := sha256.New()
	_, _ = fmt.Fprintln(h, p.state, in.Frame, in.Frames, in.Timestep) // writing to a hash cannot fail
	if in.Prompt != nil {
		h.Write(in.Prompt.digest[:])
	}
	raw := make([]byte, 4*len(in.X))
	tensor.PutF32(raw, in.X)
	h.Write(raw)
	return position{causal.ID(h.Sum(nil)), p.next + 1, p.committed + in.Frames, p.isInexact}
}

// commitLog holds the inputs of the commits that a replay needs, in bounded memory. It is pure.
type commitLog struct {
	geometry
	onlyQuick bool    // exact replays are never requested
	first     []Input // the sink's commits, and an initial latent whose length is not a chunk's
	dropped   int     // number of commits between first and latest
	latest    []Input
}

func (l *commitLog) add(in Input) {
	if in.Frame < l.sink || in.Frames != l.chunk {
		l.first = append(l.first, in)
		return
	}
	if l.latest = append(l.latest, in); len(l.latest) > l.depth(l.onlyQuick)+l.period()+standbySlack {
		l.latest = slices.Delete(l.latest, 0, 1)
		l.dropped++
	}
}

// pending returns the next commit that a copy at p lacks, and the position at which to apply it. That position
// skips the commits that a replay does not need. ok is false if the copy is up to date at that position.
func (l *commitLog) pending(p position, mode replayMode) (in Input, at position, ok bool) {
	oldest := len(l.first) + l.dropped
	if p.next > len(l.first) && p.next < oldest {
		p = position{} // a standby has fallen too far behind
	}
	if p.next < len(l.first) {
		return l.first[p.next], p, true
	}
	if p.next == len(l.first) {
		isQuick := mode != exactMode
		skipped := max(0, l.dropped+len(l.latest)-l.depth(isQuick))
		if !isQuick { // Attention sums in the order of the slots, so each frame must return to its slot.
			skipped -= skipped % l.period()
		}
		if mode == quickBeforeCommit && skipped > 0 { // The replay is inexact already.
			skipped++
		}
		p.next, p.isInexact = p.next+skipped, isQuick && skipped > 0
	}
	if p.next == oldest+len(l.latest) {
		return Input{}, p, false
	}
	return l.latest[p.next-oldest], p, true
}

// promptBytes returns the size of the conditionings that the latest commits keep in memory.
func (l *commitLog) promptBytes() (n int) {
	for i, in := range l.latest {
		if i == 0 || in.Prompt != l.latest[i-1].Prompt {
			n += len(in.Prompt.Context.Data)
		}
	}
	return n
}
