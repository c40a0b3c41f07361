// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/internal/base/backoff"
)

// waitTime is the virtual time that each wait for a paced engine takes.
const waitTime = 5 * time.Millisecond

// pacedEngine lets a simulation measure durations. Other engines take no virtual time.
type pacedEngine struct{ engine.Engine }

// localSession has the optional methods that the agent uses on native and simulated devices.
type localSession interface {
	engine.Session
	engine.ExpansionHolder
	RestartPeak()
	PausePeak() (resume func())
}

type pacedSession struct{ localSession }

func pace(e engine.Engine) engine.Engine { return pacedEngine{e} }

// withPace is an option of startAgentWith.
func withPace(a *Agent) { a.wrapEngine = pace }

func (e pacedEngine) Open(ctx context.Context, id engine.DeviceID) (engine.Session, error) {
	s, err := e.Engine.Open(ctx, id)
	if err != nil {
		return nil, err
	}
	return pacedSession{s.(localSession)}, nil
}

// Wait is the only call that may take time, because callers of the others can hold a mutex.
func (s pacedSession) Wait(ctx context.Context, e engine.Event) error {
	backoff.Sleep(ctx, waitTime)
	return s.localSession.Wait(ctx, e)
}
