// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package guest

import (
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/model/tensor"
)

func TestRAMReserve(t *testing.T) {
	for _, c := range []struct {
		name                         string
		total, available, configured tensor.Bytes
		err                          error
		isLow                        bool
	}{
		{name: "at the default", total: 64 * tensor.GiB, available: tensor.GiB},
		{name: "below it", total: 64 * tensor.GiB, available: tensor.GiB - 1, isLow: true},
		{name: "a small machine", total: 4 * tensor.GiB, available: 512 * tensor.MiB},
		{name: "below agent.reserve", total: 64 * tensor.GiB, available: 7 * tensor.GiB, configured: 8 * tensor.GiB, isLow: true},
		{name: "unreadable", configured: tensor.GiB, err: errors.ErrUnsupported},
	} {
		h := &Host{cfg: Config{RAMReserve: c.configured, ReadRAM: func() (device.Memory, error) {
			return device.Memory{Total: c.total, Available: c.available}, c.err
		}}}
		if err := h.checkRAM(); (err != nil) != c.isLow {
			t.Errorf("%s: checkRAM returns %v", c.name, err)
		}
	}
}

// simulateRAM gives a host 16 GiB of RAM, which is all free until the result is set.
func simulateRAM(h *Host) (isFull *atomic.Bool) {
	isFull = new(atomic.Bool)
	h.cfg.ReadRAM = func() (device.Memory, error) {
		if isFull.Load() {
			return device.Memory{Total: 16 * tensor.GiB}, nil
		}
		return device.Memory{Total: 16 * tensor.GiB, Available: 16 * tensor.GiB}, nil
	}
	return isFull
}

func TestOnlyALastingShortageEndsAChild(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := &Host{}
		isFull := simulateRAM(h)
		var isStopped atomic.Bool
		go h.watchRAM(t.Context(), func(error) { isStopped.Store(true) })
		time.Sleep(ramPollInterval / 2)
		for range 5 {
			isFull.Store(true)
			time.Sleep(2 * time.Second)
			isFull.Store(false)
			time.Sleep(time.Second)
		}
		if isStopped.Load() {
			t.Error("a shortage of 2 s has ended the child")
		}
		isFull.Store(true)
		time.Sleep(3 * time.Second)
		if !isStopped.Load() {
			t.Error("the child continues after 3 s below the reserve")
		}
	})
}

func TestLowRAMEndsAndRefusesChildren(t *testing.T) {
	r := newRigWithChild(t)
	isFull := simulateRAM(r.host)
	serving := r.open("den", "0")
	other := r.open("den", "1")
	isFull.Store(true)
	r.expectRefusal("den", "2", LowRAM)
	serving.expectClosed(LowRAM)
	other.expectClosed(LowRAM)
	r.expectRefusal("den", "0", LowRAM)
	isFull.Store(false)
	r.open("den", "0")
}
