// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rates

import (
	"context"
	"errors"
	"log/slog"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/tensor"
)

// gpuSession is the session of a GPU with fixed memory readings.
type gpuSession struct {
	engine.Session
	engine.MemoryReader
	free tensor.Bytes
}

func (s gpuSession) ReadMemory(context.Context) (engine.DeviceMemory, error) {
	return engine.DeviceMemory{Capacity: 8 * tensor.GB, Free: s.free}, nil
}

// closedEngine opens no device.
type closedEngine struct{ engine.Engine }

func (closedEngine) Open(context.Context, engine.DeviceID) (engine.Session, error) {
	return nil, engine.ErrLost
}

func TestLateCalibrationStartsOnlyOnAFreeGPU(t *testing.T) {
	cfg := Config{Engine: closedEngine{}, Log: slog.New(slog.DiscardHandler), PauseHashing: func() func() { return func() {} }}
	m := New(cfg, []engine.Device{{ID: "cuda:0"}})
	for free, want := range map[tensor.Bytes]error{0: engine.ErrFull, 8 * tensor.GB: engine.ErrLost} {
		started := false
		err := m.CalibrateLate(t.Context(), "cuda:0", gpuSession{free: free}, func() { started = true })
		if !errors.Is(err, want) || started != (free > 0) {
			t.Errorf("with %v free: started is %v, and the error is %v, want %v", free, started, err, want)
		}
	}
}

func TestGPUThatFailsItsCheckAwaitsLateCalibration(t *testing.T) {
	session := func(string) (engine.Session, error) { return nil, engine.ErrWrongResults }
	m := New(Config{Engine: closedEngine{}, Session: session, Log: slog.New(slog.DiscardHandler)}, []engine.Device{{ID: "cuda:0"}})
	err := m.Calibrate(t.Context(), func(engine.DeviceID, error) {})
	if u := m.find("cuda:0"); err != nil || u == nil || u.isCalibrated() {
		t.Errorf("the device is %+v, and the error is %v; want it listed without rates", u, err)
	}
}
