// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage_test

import (
	"bytes"
	"errors"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/tensor"
)

// expandingSession reports memory that no plan counts, as the torch engine does.
type expandingSession struct {
	engine.Session
	held tensor.Bytes
}

func (s *expandingSession) HeldExpansion() tensor.Bytes { return s.held }

// A stage that cannot offload, such as a VAE, loads beside a model although the engine's own memory is not in the plan.
func TestNeighbourOffloadsForUnplannedMemory(t *testing.T) {
	want, free := reference(t), newBox(t, 0, 0, 0)
	need := forwardOnce(t, free.device, free.config()).Need().Device
	b := newBox(t, 3*need, 0, 0)
	session, cfg := &expandingSession{Session: b.device}, b.config()
	cfg.Session, cfg.Keeper, cfg.Ring = session, &stage.Keeper{}, 1
	model := takesTurns(t, session, cfg)
	defer model.end()
	taken, _, limit := session.Account()
	short := model.Lendable() / 2
	other, err := session.Buffer(limit - taken - need + short)
	if err != nil {
		t.Fatal(err)
	}
	defer other.Free()

	game, err := session.Buffer(need - short)
	if err != nil {
		t.Fatal(err)
	}
	cfg.Fit = offload.Strict
	if _, err := stage.Load(t.Context(), cfg); !errors.Is(err, engine.ErrNoMemory) || model.Streamed() != 0 {
		t.Fatalf("with another program's memory missing, the model offloads %v and the load returns %v", model.Streamed(), err)
	}
	game.Free()
	session.held = short
	part := takesTurns(t, session, cfg)
	if model.Streamed() == 0 || !bytes.Equal(model.do(t), want) || !bytes.Equal(part.do(t), want) {
		t.Errorf("the model offloads %v, or an output has changed", model.Streamed())
	}
	part.end()
	if _, err := cfg.Keeper.Reclaim(t.Context(), session); err != nil || model.Streamed() != 0 {
		t.Errorf("%v are still offloaded: %v", model.Streamed(), err)
	}
}
