// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/model/tensor"
)

// An eviction takes weights off the device from the last launch backwards, and copies in RAM are kept
// for the last launches too. Models that take turns therefore lose the same blocks each time, and copy
// them to RAM only once.

// errWeightsDropped is the error of a stage that cannot return without its file. Load takes over the
// weights that it still has.
var errWeightsDropped = errors.New("RAM did not hold all evicted weights")

// CopyToRAM copies the resident weights to RAM, as far as RAM is free and LimitRAMCopies allows, so
// that a later eviction transfers nothing. Forwards go on meanwhile.
func (st *Stage) CopyToRAM(ctx context.Context) error {
	st.moveMu.Lock()
	defer st.moveMu.Unlock()
	defer st.countRAMCopies()
	return st.makeRAMCopies(ctx, st.firstCopied())
}

// LimitRAMCopies frees the copies in RAM of the first uncopied bytes of the device's weights. Evictions
// and CopyToRAM make none of them until the next call.
func (st *Stage) LimitRAMCopies(uncopied tensor.Bytes) {
	st.moveMu.Lock()
	defer st.moveMu.Unlock()
	st.uncopied = uncopied
	st.freeRAMCopies(st.firstCopied())
	st.countRAMCopies()
}

// EvictToRAM is Yield for the model cache: the weights go to RAM whatever the configuration
// says. It fails with engine.ErrNoMemory if RAM cannot hold them and the stage cannot read its
// file again. No forward may be in progress.
func (st *Stage) EvictToRAM(ctx context.Context) error {
	if err := st.EvictPartly(ctx, 0); err != nil {
		return err
	}
	if !st.canResume() {
		return fmt.Errorf("copy the weights of device %s to RAM: %w", st.session.Device().ID, engine.ErrNoMemory)
	}
	return nil
}

// EvictPartly frees the workspace and all but retained bytes of the weights on the device. The evicted
// weights go to RAM as far as LimitRAMCopies allows and RAM is free, and the others are dropped. A
// later call may retain less. No forward may be in progress.
func (st *Stage) EvictPartly(ctx context.Context, retained tensor.Bytes) error {
	st.moveMu.Lock()
	defer st.moveMu.Unlock()
	defer st.cfg.Keeper.GiveUp()()
	if !st.idle {
		st.evictedAt.Store(st.cfg.Keeper.evictions.Add(1))
	}
	return st.evictLocked(ctx, retained)
}

// evictLocked is EvictPartly for a caller that holds moveMu.
func (st *Stage) evictLocked(ctx context.Context, retained tensor.Bytes) error {
	st.drain(&st.issued)
	first := st.firstEvicted(retained)
	if err := st.makeRAMCopies(ctx, max(first, st.firstCopied())); err != nil {
		return err
	}
	st.vacate(first)
	return nil
}

// firstLaunch returns the index of the first launch of the device's tier that meets a condition, or the
// number of launches. The condition gets the launch's range among the bytes of that tier.
func (st *Stage) firstLaunch(meets func(start, end tensor.Bytes) bool) int {
	at := tensor.Bytes(0)
	for i := range st.launches {
		if l := &st.launches[i]; l.rest.Kind == offload.Device {
			n := st.storedBytes(l, l.rest)
			if meets(at, at+n) {
				return i
			}
			at += n
		}
	}
	return len(st.launches)
}

// firstEvicted returns the first launch that does not fit into retained bytes. The caller holds moveMu.
func (st *Stage) firstEvicted(retained tensor.Bytes) int {
	return st.firstLaunch(func(_, end tensor.Bytes) bool { return end > retained })
}

// firstCopied returns the first launch that may have a copy in RAM. The caller holds moveMu.
func (st *Stage) firstCopied() int {
	return st.firstLaunch(func(start, _ tensor.Bytes) bool { return start >= st.uncopied })
}

// residentBytes returns the weights that are on the device now. The caller holds moveMu.
func (st *Stage) residentBytes() (n tensor.Bytes) {
	for i := range st.launches {
		if l := &st.launches[i]; l.rest.Kind == offload.Device && l.resident != nil {
			n += st.storedBytes(l, l.rest)
		}
	}
	return n
}

// isDropped reports whether only the file has the launch's weights, although its tier is in memory.
func (l *launch) isDropped() bool {
	return len(l.weights) > 0 && l.resident == nil && l.reader == nil && l.ramCopy == nil
}

// canResume reports whether the stage has all its weights, or can read them again.
func (st *Stage) canResume() bool {
	st.moveMu.Lock()
	defer st.moveMu.Unlock()
	return st.cfg.Turns || !slices.ContainsFunc(st.launches, func(l launch) bool { return l.isDropped() })
}

// ReturnFromRAM undoes an eviction, and leaves free bytes of the device free as Resume does.
// Blocks that an earlier loan moved to RAM return too, because that loan may have ended. It fails if
// weights were dropped, and the stage is then still of use as Config.Previous.
func (st *Stage) ReturnFromRAM(ctx context.Context, free tensor.Bytes) error {
	if !st.canResume() {
		return errWeightsDropped
	}
	if err := st.Restore(ctx); err != nil {
		return err
	}
	_, err := st.Resume(ctx, free)
	return err
}

// RunsIn reports whether the stage was loaded in the session. A device that failed has a new one.
func (st *Stage) RunsIn(session engine.Session) bool { return st.session == session }

// EvictOthers evicts the weights that other idle stages retain on the device, until this stage can
// resume and leave free bytes unused. It does nothing unless the stage is idle.
func (st *Stage) EvictOthers(ctx context.Context, free tensor.Bytes) error {
	if !st.Idle() {
		return nil
	}
	st.moveMu.Lock()
	if st.isUnsettled {
		free = max(free, st.cfg.Reserve)
	}
	need := st.missingBytes() + st.cfg.Beside.Device + free
	st.moveMu.Unlock() // two stages may resume at the same time
	return st.cfg.Keeper.evictIdle(ctx, st.session, st, need+st.cfg.Keeper.pending(st))
}

// missingBytes returns the device memory that an idle stage allocates when it resumes. The caller holds
// moveMu.
func (st *Stage) missingBytes() tensor.Bytes {
	if st.isUnsettled { // it has had no workspace yet
		return st.need.Device
	}
	return st.onDevice(st.placements()) - st.residentBytes() + st.work.memory.Bytes
}

// EvictIdle evicts the weights that idle stages retain on a session's device, until free bytes of it
// are unused or no such weights are left. The stage that was evicted first goes first.
func (k *Keeper) EvictIdle(ctx context.Context, session engine.Session, free tensor.Bytes) error {
	return k.evictIdle(ctx, session, nil, free)
}

// evictIdle is EvictIdle without the stage except, which may be nil. The caller holds no stage's lock.
func (k *Keeper) evictIdle(ctx context.Context, session engine.Session, except *Stage, free tensor.Bytes) error {
	stages := slices.DeleteFunc(k.stagesIn(session), func(st *Stage) bool { return st == except || !st.Idle() })
	if len(stages) == 0 {
		return nil
	}
	defer k.GiveUp()() // step caches are cheaper to restore than weights
	slices.SortFunc(stages, func(a, b *Stage) int { return cmp.Compare(a.evictedAt.Load(), b.evictedAt.Load()) })
	for _, st := range stages {
		used, _, limit := session.Account()
		if limit == 0 || limit-used >= free {
			break
		}
		if err := st.evictMore(ctx, free-(limit-used)); err != nil {
			return fmt.Errorf("evict the weights of an idle model from device %s: %w", session.Device().ID, err)
		}
	}
	return nil
}

// evictMore evicts n more bytes of an idle stage, unless it has been resumed, replaced or closed.
func (st *Stage) evictMore(ctx context.Context, n tensor.Bytes) error {
	st.moveMu.Lock()
	defer st.moveMu.Unlock()
	if !st.idle || !slices.Contains(st.cfg.Keeper.stagesIn(st.session), st) {
		return nil
	}
	return st.evictLocked(ctx, st.residentBytes()-n)
}

// stagesIn returns the loaded stages of a session, in any order.
func (k *Keeper) stagesIn(session engine.Session) (stages []*Stage) {
	k.mu.Lock()
	defer k.mu.Unlock()
	for st := range k.stages {
		if st.session == session {
			stages = append(stages, st)
		}
	}
	return stages
}
