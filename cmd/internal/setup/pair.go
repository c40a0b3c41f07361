// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/cmd/internal/pairing"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/internal/base/backoff"
)

// searchInterval is the pause between two mDNS searches.
const searchInterval = time.Second

// errCoordinatorLost means that an invitation ended because the coordinator stopped.
var errCoordinatorLost = errors.New("distorch restarted on this PC during the invitation; try again")

// invite makes this the first PC, and adds one other PC.
func (m *manager) invite(ctx context.Context) error {
	if err := m.store(func(s *storedState) { s.Role = flow.First }); err != nil {
		return err
	}
	defer m.openNetwork(ctx)()
	m.startSupervisor()
	defer m.startJob(ctx, func(ctx context.Context) { m.search(ctx, false) }).stop()
	for {
		m.show(ctx, flow.Dialog{Step: flow.Opening})
		for _, f := m.snapshot(); !f.Child.Cluster.IsReachable; _, f = m.snapshot() {
			if !backoff.Sleep(ctx, startPollInterval) {
				return ctx.Err()
			}
		}
		name, hadAttempt, err := m.runInvitation(ctx)
		// A new invitation has new attempts, so only the user may renew one that was used.
		if errors.Is(err, errCoordinatorLost) && !hadAttempt && backoff.Sleep(ctx, pollInterval) {
			continue
		}
		if err != nil {
			return err
		}
		m.update(ctx, func(f *flow.Facts) { f.Dialog, f.Joining = flow.Dialog{}, name })
		return m.store(func(s *storedState) {
			s.Pairings++
			s.HasPeers = true
			s.IsSinglePC = false
		})
	}
}

func (m *manager) runInvitation(ctx context.Context) (name string, hadAttempt bool, err error) {
	open := flow.Dialog{Step: flow.Inviting}
	name, err = m.system.invite(ctx, pairing.Callbacks{
		Opened: func(addresses []string) {
			for _, a := range addresses {
				if full, err := pairing.ParseAddress(a); err == nil && !hostport.AllLocal([]string{full}) {
					open.Addresses = append(open.Addresses, strings.TrimSuffix(a, ":"+pairing.DefaultPort))
				}
			}
			m.show(ctx, open)
		},
		Confirm: func(ctx context.Context, a pairing.Attempt) bool {
			hadAttempt = true
			return m.confirm(ctx, a)
		},
		Failed: func(err error, attemptsLeft int) {
			hadAttempt, open.Error = true, fmt.Sprintf("%s Attempts left: %d.", toSentence(err.Error()), attemptsLeft)
			m.show(ctx, open)
		},
	})
	return name, hadAttempt, err
}

// confirm shows an attempt's digits and waits for the user's answer. It keeps the previous attempt's error.
func (m *manager) confirm(ctx context.Context, a pairing.Attempt) bool {
	answer := make(chan bool, 1)
	m.update(ctx, func(f *flow.Facts) {
		f.Dialog, m.answer = flow.Dialog{Step: flow.Comparing, Peer: a.Name, AttemptID: a.ID, Digits: a.Digits, Error: f.Dialog.Error}, answer
	})
	select {
	case isMatch := <-answer:
		return isMatch
	case <-ctx.Done():
		return false
	}
}

// search lists the inviting PCs on the screen until ctx ends. With mayChoose, it returns the first PC
// that it finds, unless it finds several at once.
func (m *manager) search(ctx context.Context, mayChoose bool) flow.Inviter {
	for {
		found := m.system.discover(ctx)
		if mayChoose && len(found) == 1 {
			return found[0]
		}
		mayChoose = mayChoose && len(found) == 0
		m.update(ctx, func(f *flow.Facts) { f.Dialog.Inviters = found })
		if !backoff.Sleep(ctx, searchInterval) {
			return flow.Inviter{}
		}
	}
}

// shareWith returns an operation that makes one attempt to pair. An empty address means the only inviting PC.
// Each attempt gives an interceptor one guess, so the next one needs a click.
func (m *manager) shareWith(address string) func(context.Context) error {
	return func(ctx context.Context) error {
		pc := flow.Inviter{Address: address}
		if parsed, err := pairing.ParseAddress(address); err == nil {
			pc.Name = hostport.Host(parsed)
		}
		if address == "" {
			m.show(ctx, flow.Dialog{Step: flow.Searching})
			if pc = m.search(ctx, true); ctx.Err() != nil {
				return ctx.Err()
			}
		}
		m.show(ctx, flow.Dialog{Step: flow.Connecting, Peer: pc.Name})
		inviter, err := m.system.join(ctx, pc.Address, m.confirm)
		if err != nil {
			m.show(ctx, flow.Dialog{Step: flow.Searching, Error: toSentence(err.Error())})
			m.search(ctx, false)
			return ctx.Err()
		}
		err = m.store(func(s *storedState) {
			s.Role, s.Inviter, s.HasPeers = flow.Second, inviter, true
			s.JobConsent, s.AllowsAllNodes, s.RecipeID = "", false, ""
		})
		if err != nil {
			return err
		}
		m.update(ctx, func(*flow.Facts) { m.begin(flow.Preparing, flow.Retry, m.runRole) })
		return nil
	}
}
