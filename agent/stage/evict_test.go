// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage_test

import (
	"bytes"
	"errors"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/stage"
)

// loadAndRun loads a stage that cannot read its file again, and returns a function that runs a
// forward on it.
func loadAndRun(t *testing.T, b *box) (*stage.Stage, func() []byte) {
	t.Helper()
	st, err := stage.Load(t.Context(), b.config())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(st.Close)
	return st, func() []byte {
		run, forward := begin(t, b.device, st, workload())
		defer forward.Conditioning.Free()
		defer run.Close()
		return turner{st, run, forward}.do(t)
	}
}

func TestEvictToRAMFreesTheWholeDevice(t *testing.T) {
	want, b := reference(t), newBox(t, 0, 0, 0)
	st, forward := loadAndRun(t, b)
	resident := used(b.device)
	if _, err := st.Lend(t.Context(), resident/4); err != nil {
		t.Fatal(err)
	}
	if err := st.EvictToRAM(t.Context()); err != nil || used(b.device) != 0 {
		t.Fatalf("the evicted stage keeps %v of the device: %v", used(b.device), err)
	}
	if err := st.ReturnFromRAM(t.Context(), 0); err != nil || st.Streamed() != 0 {
		t.Fatalf("after the loan has ended, the stage streams %v: %v", st.Streamed(), err)
	}
	if !bytes.Equal(forward(), want) {
		t.Error("the output differs after the return from RAM")
	}
}

func TestEvictToRAMFailsWithoutRAM(t *testing.T) {
	b := newBox(t, 0, 0, 0)
	st, _ := loadAndRun(t, b)
	need := st.Need()
	small, _ := loadAndRun(t, newBox(t, 0, 0, need.Host+need.Device/4))
	if err := small.EvictToRAM(t.Context()); !errors.Is(err, engine.ErrNoMemory) {
		t.Errorf("the error is %v", err)
	}
}
