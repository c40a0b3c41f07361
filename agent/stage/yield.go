// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/internal/base/stopwatch"
	"github.com/distorch/distorch/model/tensor"
)

// errIdle is the error of a forward on a stage whose device another one has.
var errIdle = errors.New("the stage has released its device to another stage")

// Yield releases the device to another stage. It frees the weights, the workspace and the step
// cache. Input and output regions and open runs remain. Weights go to RAM if Config.Aside is set
// and they fit, and are otherwise read from the file again. No forward may be in progress.
func (st *Stage) Yield(ctx context.Context) (err error) {
	st.moveMu.Lock()
	defer st.moveMu.Unlock()
	if st.idle { // nothing is given up for that: it is asked before each forward
		return nil
	}
	if !st.cfg.Turns {
		return errors.New("the stage was not loaded to take turns")
	}
	defer st.cfg.Keeper.GiveUp()()
	st.drain(&st.issued)
	if st.cfg.Aside {
		if err := st.makeRAMCopies(ctx, 0); err != nil { // it takes long, and mu is for those who only ask
			return err
		}
	}
	st.vacate(0)
	return nil
}

// vacate frees the device's memory, except the weights of the launches before first, and makes the stage
// idle. The caller holds moveMu.
func (st *Stage) vacate(first int) {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.closeRing()
	for i := first; i < len(st.launches); i++ {
		if l := &st.launches[i]; l.rest.Kind == offload.Device {
			l.freeWeights()
		}
	}
	st.work.memory.Free()
	st.countRAMCopies()
	st.idle = true
}

// Aside returns the RAM that copies of resident weights use. It does not block.
func (st *Stage) Aside() tensor.Bytes { return tensor.Bytes(st.ramCopyBytes.Load()) }

// countRAMCopies updates ramCopyBytes. The caller holds moveMu.
func (st *Stage) countRAMCopies() {
	n := tensor.Bytes(0)
	for i := range st.launches {
		if b := st.launches[i].ramCopy; b != nil {
			n += b.Bytes()
		}
	}
	st.ramCopyBytes.Store(int64(n))
}

// Idle says whether another stage has the device.
func (st *Stage) Idle() bool {
	st.mu.Lock()
	defer st.mu.Unlock()
	return st.idle
}

// makeRAMCopies copies the resident weights of the launches from first on to RAM. Weights never change,
// so each is copied once. The caller holds moveMu.
func (st *Stage) makeRAMCopies(ctx context.Context, first int) error {
	if st.session.Device().InRAM() {
		return nil
	}
	var last engine.Event
	for i := first; i < len(st.launches); i++ {
		l := &st.launches[i]
		if l.rest.Kind != offload.Device || l.resident == nil || l.ramCopy != nil {
			continue
		}
		n := st.storedBytes(l, l.rest)
		b, err := st.session.HostBuffer(n)
		if errors.Is(err, engine.ErrNoMemory) {
			break // the file has the others
		}
		if err != nil {
			return errors.Join(err, st.session.Wait(context.WithoutCancel(ctx), last))
		}
		l.ramCopy = b
		last = st.session.Fetch(b, 0, l.resident, 0, n, last)
		if st.cfg.RAMPool == nil {
			continue
		}
		if st.session.Wait(context.WithoutCancel(ctx), last) != nil {
			break // The following wait reports the error.
		}
		l.ramCopy = st.deduplicate(i, b) // at once, because the RAM may hold only one copy of the model
	}
	if err := st.session.Wait(context.WithoutCancel(ctx), last); err != nil {
		st.freeRAMCopies(len(st.launches))
		return fmt.Errorf("keep weights in RAM: %w", err)
	}
	return nil
}

// freeRAMCopies frees the copies of the launches before end.
func (st *Stage) freeRAMCopies(end int) {
	for i := range end {
		if l := &st.launches[i]; l.ramCopy != nil {
			l.ramCopy.Free()
			l.ramCopy = nil
		}
	}
}

// Resume undoes Yield and returns how long that took, or zero if the stage already has the device.
// It leaves free bytes of the device unused and offloads the blocks that then do not fit, as Lend
// does. After an error the stage is still idle.
func (st *Stage) Resume(ctx context.Context, free tensor.Bytes) (took time.Duration, err error) {
	if err := st.EvictOthers(ctx, free); err != nil {
		return 0, err
	}
	st.moveMu.Lock()
	defer st.moveMu.Unlock()
	if !st.idle {
		return 0, nil
	}
	began, retained := stopwatch.Start(), st.residentBytes()
	defer st.cfg.Keeper.GiveUp()()
	defer func() {
		if err != nil {
			st.vacate(st.firstEvicted(retained))
			err = fmt.Errorf("take device %s back: %w", st.session.Device().ID, err)
		}
	}()
	if st.isUnsettled {
		if err := st.settleTiers(ctx); err != nil {
			return 0, err
		}
	}
	if free > 0 && !st.session.Device().InRAM() {
		if err := st.makeRoom(ctx, free+st.cfg.Beside.Device); err != nil {
			return 0, err
		}
	}
	if err := st.refill(ctx); err != nil { // without mu, as in Yield
		return 0, err
	}
	if err := st.allocateWork(); err != nil {
		return 0, err
	}
	if err := st.activate(); err != nil {
		return 0, err
	}
	st.countRAMCopies()
	return began.Elapsed(), nil
}

// activate lets forwards run again. After an error the stage is still idle.
func (st *Stage) activate() error {
	st.mu.Lock()
	defer st.mu.Unlock()
	if err := st.openRing(0); err != nil {
		return err
	}
	st.idle, st.isUnsettled, st.next = false, false, 0
	return nil
}

// makeRoom offloads blocks to RAM until free bytes of the device would remain unused.
func (st *Stage) makeRoom(ctx context.Context, free tensor.Bytes) error {
	used, _, limit := st.session.Account()
	over := st.missingBytes() - (limit - used - free)
	if limit == 0 || over <= 0 {
		return nil
	}
	chosen, now, _ := st.chooseToOffload(st.placements(), over)
	if len(chosen) > 0 { // some may be retained
		if err := st.makeRAMCopies(ctx, slices.Min(chosen)); err != nil {
			return err
		}
	}
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, i := range chosen {
		l := &st.launches[i]
		l.freeWeights()
		l.rest, l.resident, l.ramCopy = now[i], l.ramCopy, nil
	}
	st.lent = append(st.lent, chosen...)
	return nil
}

// refill transfers the resident weights back to the device.
func (st *Stage) refill(ctx context.Context) error {
	rests := st.placements()
	st.mu.Lock()
	err := st.allocateStaging(rests)
	st.mu.Unlock()
	if err != nil {
		return err
	}
	f := &filler{Stage: st, claims: make([]remoteSlot, len(st.launches))}
	defer f.freeReadBuffers()
	read := false
	var last engine.Event
	wait := func() error { return st.session.Wait(context.WithoutCancel(ctx), last) }
	for i := range st.launches {
		l := &st.launches[i]
		if l.resident != nil || l.reader != nil || len(l.weights) == 0 {
			continue
		}
		if ctx.Err() != nil {
			return errors.Join(context.Cause(ctx), wait())
		}
		if l.ramCopy == nil {
			if !st.cfg.Turns {
				return errors.Join(errWeightsDropped, wait())
			}
			if !read { // RAM may be too full for the read buffers if it holds all weights
				if err := f.allocateReadBuffers(rests); err != nil {
					return errors.Join(err, wait())
				}
			}
			read = true
			if err := f.loadLaunch(ctx, i, l); err != nil {
				l.freeWeights() // the next attempt would take a partly read block in RAM for complete
				return errors.Join(fmt.Errorf("load %s: %w", l.name(), err), wait())
			}
			continue
		}
		n := st.storedBytes(l, l.rest)
		b, err := st.session.Buffer(n)
		if err != nil {
			return errors.Join(fmt.Errorf("memory for %s: %w", l.name(), err), wait())
		}
		l.resident = b
		last = st.session.Fetch(b, 0, l.ramCopy, 0, n, last)
	}
	if err := wait(); err != nil || !read {
		return err
	}
	return st.cfg.Checkpoint.Stamp.Check()
}
