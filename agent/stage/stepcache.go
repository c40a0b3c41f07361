// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"errors"
	"math"
	"sync"
	"sync/atomic"

	"github.com/zeebo/blake3"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/stepcache"
	"github.com/distorch/distorch/internal/base/longlock"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Keeper coordinates the step caches of a node's stages. The caches use only spare memory, so any
// allocation that runs short evicts them. It does the same for the weights that evicted stages retain.
type Keeper struct {
	mu     longlock.RWMutex
	stages map[*Stage]bool
	paused int

	evictions atomic.Uint64 // number of evictions so far; see Stage.evictedAt
}

// GiveUp evicts the step caches of all stages and disables them until resume is called. The caller
// must not hold a stage's lock.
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

// Try calls take. If memory is short, it evicts the step caches and tries once more.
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

// withSpareMemory calls take to allocate step-cache memory, unless caching is disabled. later is
// the memory that stages on the same device may still allocate.
func (k *Keeper) withSpareMemory(of *Stage, take func(later tensor.Bytes)) {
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
			n += st.pendingBytes
		}
	}
	return n
}

// Digest returns the step-cache key of a forward: a hash of the step-invariant inputs and the
// conditioning.
func (st *Stage) Digest(p *graph.Program, input graph.Layout, steady graph.StepInvariants, f *Forward) (out [32]byte) {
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

// Kept returns the peak size of the step cache, which is not part of Need. It does not block.
func (st *Stage) Kept() tensor.Bytes { return st.cache.Peak() }

// spareBytes returns the free device memory minus reserved or lent memory, and minus later.
func (st *Stage) spareBytes(later tensor.Bytes) tensor.Bytes {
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
	st.cfg.Keeper.withSpareMemory(st, func(later tensor.Bytes) {
		if n <= st.spareBytes(later) {
			k = st.cache.Allocate(n)
		}
	})
	return k
}
