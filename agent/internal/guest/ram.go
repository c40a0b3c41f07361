// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package guest

import (
	"context"
	"fmt"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/model/tensor"
)

const (
	// The RAM reserve is at least minRAMReserve, or the machine's RAM divided by ramReserveDivisor if that is less.
	// ComfyUI's cache fills the RAM up to the last 2 GiB by design, so a larger default would end healthy children.
	minRAMReserve     = tensor.GiB
	ramReserveDivisor = 8

	ramPollInterval = time.Second
	// lowRAMReadings consecutive readings end a child. ComfyUI may evict its cache after the first one.
	lowRAMReadings = 3
)

// checkRAM returns an *Error if the available RAM is below the reserve. It returns nil if the RAM cannot be read.
func (h *Host) checkRAM() error {
	if h.cfg.ReadRAM == nil {
		return nil
	}
	ram, err := h.cfg.ReadRAM()
	reserve := max(h.cfg.RAMReserve, min(minRAMReserve, ram.Total/ramReserveDivisor))
	if isLow := err == nil && ram.Available < reserve; !isLow {
		return nil
	}
	return &Error{LowRAM, fmt.Sprintf("%s has %v of free RAM, and keeps %v for its owner; close programs there, or "+
		"choose a smaller model or size", h.cfg.NodeName, ram.Available, reserve)}
}

// watchRAM returns when ctx ends, or when it has called stop because the RAM stays below the reserve.
func (h *Host) watchRAM(ctx context.Context, stop context.CancelCauseFunc) {
	lowReadings := 0
	for backoff.Sleep(ctx, ramPollInterval) {
		err := h.checkRAM()
		if err == nil {
			lowReadings = 0
			continue
		}
		lowReadings++
		if lowReadings == lowRAMReadings {
			stop(err)
			return
		}
	}
}
