// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"errors"
	"math"
	"sync"

	"github.com/zeebo/blake3"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/stepcache"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Keeper knows the stages of a node that keep what stays the same over the steps of
// their runs. That is in memory which nobody else needs: whoever is short of it has
// the stages give it up.
type Keeper struct {
	mu     sync.Mutex
	stages map[*Stage]bool
	paused int
}

// GiveUp frees what all stages keep. They keep nothing until resume is called. The
// caller holds no lock of a stage.
func (k *Keeper) GiveUp() (resume func()) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.paused++
	for st := range k.stages {
		st.cache.Clear()
	}
	return sync.OnceFunc(func() {
		k.mu.Lock()
		defer k.mu.Unlock()
		k.paused--
	})
}

// Try takes memory, once more with what stages keep given up where there is none.
func (k *Keeper) Try(take func(tensor.Bytes) (engine.Buffer, error), n tensor.Bytes) (b engine.Buffer, err error) {
	if b, err = take(n); errors.Is(err, engine.ErrNoMemory) {
		defer k.GiveUp()()
		return take(n)
	}
	return b, err
}

func (k *Keeper) add(st *Stage) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.stages == nil {
		k.stages = map[*Stage]bool{}
	}
	k.stages[st] = true
}

func (k *Keeper) remove(st *Stage) {
	k.mu.Lock()
	defer k.mu.Unlock()
	delete(k.stages, st)
}

// keep does something that takes memory for a stage to keep things in, unless stages may
// not. later is what those that share the memory may still take for what they need.
func (k *Keeper) keep(of *Stage, take func(later tensor.Bytes)) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.paused > 0 {
		return
	}
	take(k.pendingLocked(of))
}

// pending returns the memory that loaded stages may still allocate in the memory of stage of.
func (k *Keeper) pending(of *Stage) tensor.Bytes {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.pendingLocked(of)
}

func (k *Keeper) pendingLocked(of *Stage) (n tensor.Bytes) {
	for st := range k.stages {
		if st.session == of.session || of.session.Device().InRAM() {
			n += st.later
		}
	}
	return n
}

// Digest tells apart what kept values are made of: what of the input stays the same over
// the steps of a run, and the conditioning.
func (st *Stage) Digest(p *graph.Program, input graph.Layout, steady graph.Steady, f *Forward) (out [32]byte) {
	h := blake3.New()
	host := st.Inputs[f.Slot].Host()
	for _, v := range input.Values {
		if steady[v.Name] {
			_, _ = h.Write(host[v.Place.Offset : v.Place.Offset+v.Bytes]) // never fails
		}
	}
	if st.cfg.Head {
		given := f.Digest[:]
		if f.Digest == [32]byte{} && f.Conditioning != nil {
			given = f.Conditioning.Host()[:graph.ConditioningLayout(p).Bytes]
		}
		_, _ = h.Write(given)
	}
	h.Sum(out[:0])
	return out
}

// Kept is the most that the stage kept at one time of what stays the same over the
// steps, beside its Need. It waits for nothing.
func (st *Stage) Kept() tensor.Bytes { return st.cache.Peak() }

// unneeded is what is free of the device beside what stages may still take and what
// is lent.
func (st *Stage) unneeded(later tensor.Bytes) tensor.Bytes {
	left := tensor.Bytes(math.MaxInt64)
	if used, _, limit := st.session.Account(); limit > 0 {
		left = limit - used
	}
	if used, _, limit := st.session.HostAccount(); limit > 0 && st.session.Device().Shared {
		left = min(left, limit-used)
	}
	if left == math.MaxInt64 {
		return left
	}
	return left - max(st.cfg.Reserve, st.cfg.Lent()) - later
}

// Kept is step-cache memory that may be evicted at any time.
type Kept = stepcache.Buffer

// Keep allocates n bytes of device memory for the step cache. It returns nil unless that much
// memory is free and needed by no stage.
func (st *Stage) Keep(n tensor.Bytes) (k *Kept) {
	st.cache.Trim()
	st.cfg.Keeper.keep(st, func(later tensor.Bytes) {
		if n <= st.unneeded(later) {
			k = st.cache.Allocate(n)
		}
	})
	return k
}
