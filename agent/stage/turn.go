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
var errIdle = errors.New("the stage has left its device to another one")

// Yield leaves the device to another stage: weights, scratch, state and what is kept
// over the steps give their memory back. What forwards arrive in and leave from stays, and so do open runs.
// Weights go to the node's RAM where the configuration says so and there is room,
// and are read from the file again otherwise. No forward may be in progress.
func (st *Stage) Yield(ctx context.Context) (err error) {
	st.lending.Lock()
	defer st.lending.Unlock()
	if st.idle { // nothing is given up for that: it is asked before each forward
		return nil
	}
	if !st.cfg.Turns {
		return errors.New("the stage was not loaded to take turns")
	}
	defer st.cfg.Keeper.GiveUp()()
	st.drain(&st.issued)
	if st.cfg.Aside {
		if err := st.copyAside(ctx); err != nil { // it takes long, and mu is for those who only ask
			return err
		}
	}
	st.vacate()
	return nil
}

// vacate frees the device's memory and makes the stage idle. lending is held.
func (st *Stage) vacate() {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.closeRing()
	for i := range st.launches {
		if l := &st.launches[i]; l.rest.Kind == offload.Device && l.resident != nil {
			l.resident.Free()
			l.resident = nil
		}
	}
	st.freeWork()
	st.countAside()
	st.idle = true
}

// Aside is what copies of weights take of RAM, for when another stage has the device.
// It waits for nothing.
func (st *Stage) Aside() tensor.Bytes { return tensor.Bytes(st.aside.Load()) }

// countAside sums them up. lending is held.
func (st *Stage) countAside() {
	n := tensor.Bytes(0)
	for i := range st.launches {
		if b := st.launches[i].aside; b != nil {
			n += b.Bytes()
		}
	}
	st.aside.Store(int64(n))
}

// Idle says whether another stage has the device.
func (st *Stage) Idle() bool {
	st.mu.Lock()
	defer st.mu.Unlock()
	return st.idle
}

// copyAside copies weights to RAM, once: they never change. lending is held.
func (st *Stage) copyAside(ctx context.Context) error {
	if st.session.Device().InRAM() {
		return nil
	}
	var last engine.Event
	for i := range st.launches {
		l := &st.launches[i]
		if l.rest.Kind != offload.Device || l.resident == nil || l.aside != nil {
			continue
		}
		n := st.atRest(l, l.rest)
		b, err := st.session.HostBuffer(n)
		if errors.Is(err, engine.ErrNoMemory) {
			break // the file has the others
		}
		if err != nil {
			return errors.Join(err, st.session.Wait(context.WithoutCancel(ctx), last))
		}
		l.aside = b
		last = st.session.Fetch(b, 0, l.resident, 0, n, last)
	}
	if err := st.session.Wait(context.WithoutCancel(ctx), last); err != nil {
		st.dropAside()
		return fmt.Errorf("keep weights in RAM: %w", err)
	}
	return nil
}

func (st *Stage) dropAside() {
	for i := range st.launches {
		if l := &st.launches[i]; l.aside != nil {
			l.aside.Free()
			l.aside = nil
		}
	}
}

// Resume takes the device back that Yield left, with the same bits, and says how
// long that took; nothing where the stage has it. Of the device, free bytes stay
// free: blocks that find no room then come from RAM for each use, as after Lend. On
// an error the stage is idle still.
func (st *Stage) Resume(ctx context.Context, free tensor.Bytes) (took time.Duration, err error) {
	st.lending.Lock()
	defer st.lending.Unlock()
	if !st.idle {
		return 0, nil
	}
	began := time.Now()
	defer st.cfg.Keeper.GiveUp()()
	defer func() {
		if err == nil {
			return
		}
		st.mu.Lock()
		defer st.mu.Unlock()
		st.closeRing()
		for i := range st.launches {
			if l := &st.launches[i]; l.rest.Kind == offload.Device && l.resident != nil {
				l.resident.Free()
				l.resident = nil
			}
		}
		st.freeWork()
		err = fmt.Errorf("take device %s back: %w", st.session.Device().ID, err)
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
	if err := st.begin(); err != nil {
		return 0, err
	}
	st.countAside()
	return time.Since(began), nil
}

// begin has forwards begin again. On an error the stage is idle still.
func (st *Stage) begin() error {
	st.mu.Lock()
	defer st.mu.Unlock()
	if err := st.openRing(0); err != nil {
		return err
	}
	st.idle, st.next = false, 0
	return nil
}

// makeRoom has as many blocks rest in RAM as leave so much of the device free.
func (st *Stage) makeRoom(free tensor.Bytes) {
	used, _, limit := st.session.Account()
	if limit == 0 {
		return
	}
	was := st.rests()
	over := st.onDevice(was) + st.work.bytes - (limit - used - free)
	if over <= 0 {
		return
	}
	chosen, now, _ := st.choose(was, over)
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, i := range chosen {
		l := &st.launches[i]
		l.rest, l.resident, l.aside = now[i], l.aside, nil
	}
	st.lent = append(st.lent, chosen...)
}

// refill brings weights that rest on the device back to it.
func (st *Stage) refill(ctx context.Context) error {
	rests := st.rests()
	st.mu.Lock()
	err := st.takeStaging(rests)
	st.mu.Unlock()
	if err != nil {
		return err
	}
	f := &filler{Stage: st, claims: make([]kept, len(st.launches))}
	defer f.freeReading()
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
		if l.aside == nil {
			if !read { // RAM may be too full for the read buffers if it holds all weights
				if err := f.takeReading(rests); err != nil {
					return errors.Join(err, wait())
				}
			}
			read = true
			if err := f.one(ctx, i, l); err != nil {
				return errors.Join(fmt.Errorf("load %s: %w", l.name(), err), wait())
			}
			continue
		}
		n := st.atRest(l, l.rest)
		b, err := st.session.Buffer(n)
		if err != nil {
			return errors.Join(fmt.Errorf("memory for %s: %w", l.name(), err), wait())
		}
		l.resident = b
		last = st.session.Fetch(b, 0, l.aside, 0, n, last)
	}
	if err := wait(); err != nil || !read {
		return err
	}
	return st.cfg.Checkpoint.Stamp.Check()
}
