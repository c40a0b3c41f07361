// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"errors"
	"sync"

	"github.com/distorch/distorch/agent/engine"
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
		st.giveUp(nil)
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
