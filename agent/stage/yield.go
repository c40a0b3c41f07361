// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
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
		if err := st.makeRAMCopies(ctx); err != nil { // it takes long, and mu is for those who only ask
			return err
		}
	}
	st.vacate()
	return nil
}

// vacate frees the device's memory and makes the stage idle. The caller holds moveMu.
func (st *Stage) vacate() {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.closeRing()
	for i := range st.launches {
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

// makeRAMCopies copies the resident weights to RAM. Weights never change, so each is copied once.
// The caller holds moveMu.
func (st *Stage) makeRAMCopies(ctx context.Context) error {
	if st.session.Device().InRAM() {
		return nil
	}
	var last engine.Event
	for i := range st.launches {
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
	}
	if err := st.session.Wait(context.WithoutCancel(ctx), last); err != nil {
		st.freeRAMCopies()
		return fmt.Errorf("keep weights in RAM: %w", err)
	}
	return nil
}

func (st *Stage) freeRAMCopies() {
	for i := range st.launches {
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
	st.moveMu.Lock()
	defer st.moveMu.Unlock()
	if !st.idle {
		return 0, nil
	}
	began := time.Now()
	defer st.cfg.Keeper.GiveUp()()
	defer func() {
		if err != nil {
			st.vacate()
			err = fmt.Errorf("take device %s back: %w", st.session.Device().ID, err)
		}
	}()
	if free > 0 && !st.session.Device().InRAM() {
		st.makeRoom(free)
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
	return time.Since(began), nil
}

// activate lets forwards run again. After an error the stage is still idle.
func (st *Stage) activate() error {
	st.mu.Lock()
	defer st.mu.Unlock()
	if err := st.openRing(0); err != nil {
		return err
	}
	st.idle, st.next = false, 0
	return nil
}

// makeRoom offloads blocks to RAM until free bytes of the device would remain unused.
func (st *Stage) makeRoom(free tensor.Bytes) {
	used, _, limit := st.session.Account()
	if limit == 0 {
		return
	}
	was := st.placements()
	over := st.onDevice(was) + st.work.memory.Bytes - (limit - used - free)
	if over <= 0 {
		return
	}
	chosen, now, _ := st.chooseToOffload(was, over)
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, i := range chosen {
		l := &st.launches[i]
		l.rest, l.resident, l.ramCopy = now[i], l.ramCopy, nil
	}
	st.lent = append(st.lent, chosen...)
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
			if !read { // RAM may be too full for the read buffers if it holds all weights
				if err := f.allocateReadBuffers(rests); err != nil {
					return errors.Join(err, wait())
				}
			}
			read = true
			if err := f.loadLaunch(ctx, i, l); err != nil {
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
