// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"errors"
	"slices"

	"github.com/distorch/distorch/coordinator/comfy/internal/promptcore"
)

// interrupt asks running prompts to stop: those of an id, or all for "".
func (d *driver) interrupt(id string) (found bool, err error) {
	return d.interruptWhere(func(e *entry) bool { return id == "" || e.id == id })
}

// interruptWhere asks the running prompts that match to stop, and records that. It calls match under d.mu.
func (d *driver) interruptWhere(match func(*entry) bool) (found bool, err error) {
	fx := d.sendTo(promptcore.Interrupt, func() []*entry {
		return slices.DeleteFunc(slices.Clone(d.queue.running), func(e *entry) bool { return !match(e) })
	})
	return fx.isHandled, fx.wait()
}

// awaitWithdrawals waits until no entry that matches is being withdrawn. That withdrawal may still fail,
// so a second request must not be acknowledged before it has ended. d.mu is held, except during the wait.
func (d *driver) awaitWithdrawals(match func(*entry) bool) {
	for slices.ContainsFunc(d.withdrawing, match) {
		d.withdrawalEnded.Wait()
	}
}

// withdrawWhere durably deletes the waiting prompts that match, and returns their number. It calls match
// under d.mu. The prompts cannot start meanwhile. After an error they wait again.
func (d *driver) withdrawWhere(match func(*entry) bool) (int, error) {
	fx := d.sendTo(promptcore.Withdraw, func() []*entry {
		d.awaitWithdrawals(match)
		picked := slices.DeleteFunc(d.queue.unsorted(), func(e *entry) bool { return !match(e) })
		slices.SortFunc(picked, before)
		return picked
	})
	return len(fx.withdrawn), d.completeWithdrawal(fx.withdrawn)
}

// withdrawIDs deletes one waiting prompt for each id.
func (d *driver) withdrawIDs(ids ...string) error {
	isNamed := map[string]bool{}
	for _, id := range ids {
		isNamed[id] = true
	}
	fx := d.sendTo(promptcore.Withdraw, func() (picked []*entry) {
		d.awaitWithdrawals(func(e *entry) bool { return isNamed[e.id] })
		isPicked := map[*entry]bool{}
		for _, id := range ids {
			same := d.queue.byID[id]
			if i := slices.IndexFunc(same, func(e *entry) bool { return e.isPending() && !isPicked[e] }); i >= 0 {
				picked, isPicked[same[i]] = append(picked, same[i]), true
			}
		}
		return picked
	})
	return d.completeWithdrawal(fx.withdrawn)
}

// cancel stops the started prompts with an id, or else deletes the first waiting one. It reports
// whether there was any.
func (d *driver) cancel(id string) (bool, error) {
	fx := d.sendTo(promptcore.Cancel, func() []*entry {
		d.awaitWithdrawals(func(e *entry) bool { return e.id == id })
		same := d.queue.byID[id]
		started := slices.DeleteFunc(slices.Clone(same), func(e *entry) bool { return !e.life.State().IsRunning() })
		if i := slices.IndexFunc(same, (*entry).isPending); i >= 0 && len(started) == 0 {
			return []*entry{same[i]}
		}
		return started
	})
	return fx.isHandled, errors.Join(d.completeWithdrawal(fx.withdrawn), fx.wait())
}

// completeWithdrawal performs the action StartWithdrawal for several entries in one write.
func (d *driver) completeWithdrawal(entries []*entry) error {
	if len(entries) == 0 {
		return nil
	}
	err := d.batches.recordWithdrawal(entries)
	if err == nil {
		err = d.writer.Submit(deletions(entries)...).Wait()
	}
	result := promptcore.Withdrawn
	if err != nil {
		result = promptcore.WithdrawalFailed
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.step(result, entries...)
	d.withdrawing = slices.DeleteFunc(d.withdrawing, func(e *entry) bool { return e.life.State() != promptcore.Withdrawing })
	d.withdrawalEnded.Broadcast()
	return err
}
