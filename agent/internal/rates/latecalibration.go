// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rates

import (
	"context"
	"errors"
	"fmt"

	"github.com/distorch/distorch/agent/engine"
)

// isCalibrated reports whether the device's startup measurements are complete.
func (u *device) isCalibrated() bool {
	select {
	case <-u.calibrated:
		return true
	default:
		return false
	}
}

// CalibrateLate calibrates a GPU that was full when Calibrate ran. It does nothing for any other.
// s is a session of the GPU. onStart is called once the GPU has enough free memory.
func (m *Meter) CalibrateLate(ctx context.Context, name string, s engine.Session, onStart func()) error {
	u := m.find(name)
	if u == nil || u.isCalibrated() {
		return nil
	}
	if err := checkContention(ctx, s); err != nil {
		return err
	}
	onStart()
	m.measuring.Lock()
	defer m.measuring.Unlock()
	defer m.cfg.PauseHashing()()
	for _, step := range m.calibrationSteps() {
		if err := step(ctx, u); err != nil {
			return err
		}
	}
	close(u.calibrated)
	for _, o := range m.devices {
		m.cfg.Publish(ctx, string(o.info.ID), m.copies.Describe) // it has a new peer
	}
	return nil
}

// isPostponed reports whether a calibration step failed only because the GPU is full or has failed its check.
func isPostponed(u *device, err error) bool {
	return errors.Is(err, engine.ErrFull) && !u.info.InRAM() || errors.Is(err, engine.ErrWrongResults)
}

// checkContention returns ErrFull if other programs have filled the session's GPU. A measurement
// would then time the driver's paging, or leave out its larger sizes.
func checkContention(ctx context.Context, s engine.Session) error {
	gpu, ok := s.(engine.MemoryReader)
	if !ok {
		return nil
	}
	memory, err := gpu.ReadMemory(ctx)
	if err == nil && memory.IsContended() {
		return fmt.Errorf("%w: other programs hold %v of it", engine.ErrFull, memory.Others())
	}
	return err
}
