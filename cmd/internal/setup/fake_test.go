// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/cmd/internal/pairing"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/pytorch"
	"github.com/distorch/distorch/cmd/internal/setup/recipe"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/test/support/memnet"
)

// fakeState is the state of a simulated PC and its network.
type fakeState struct {
	membership         flow.Role
	external, address  string
	isPaused, hasLogin bool
	crash              *childExit // nil: children keep running
	inviters           []flow.Inviter
	others             []flow.Node
	torchPlan          []string
	firewall           []screen.Problem
	failure            error // of the methods that call try
	gpus               []string
	networkSetting     string
	isOnLoopback       bool // the latest child was
	allowsJobs         bool // the latest child did
	hasAllNodesSetting bool
	clusterID          string
	allowsAllNodes     bool // the same
	hasJobSetting      bool

	comfyUIs    survey
	surveyError error
	recipeID    string // of the latest child

	isFrozen       bool // the child does not answer at all
	isUnregistered bool // the child answers only its health endpoint
	wrongClock     *flow.WrongClock
	database       string // the result of the last repair
	replacedPorts  []int
	publicNetwork  *flow.Network
	elevations     int

	starts, children, joins, invitations, firewallChecks int
}

// expiredAttempt is the id of an attempt that ends the invitation with an error.
const expiredAttempt = "expired"

// fakePC implements system.
type fakePC struct {
	t      *testing.T
	ctx    context.Context
	folder string
	// attempts starts an attempt on the open invitation. An empty id stops the coordinator instead.
	attempts chan string

	mu          sync.Mutex
	state       fakeState
	releaseLock func()
}

func simulate(t *testing.T, initial fakeState, run func(*testing.T, *fakePC)) {
	synctest.Test(t, func(t *testing.T) {
		run(t, &fakePC{t: t, ctx: network.With(t.Context(), &memnet.Network{}), folder: t.TempDir(), attempts: make(chan string), state: initial})
	})
}

func (p *fakePC) set(change func(*fakeState)) fakeState {
	p.mu.Lock()
	defer p.mu.Unlock()
	change(&p.state)
	return p.state
}

func (p *fakePC) get() fakeState { return p.set(func(*fakeState) {}) }

func (p *fakePC) readMembership() flow.Role                   { return p.get().membership }
func (p *fakePC) findExternal() string                        { return p.get().external }
func (p *fakePC) hasJobSetting() bool                         { return p.get().hasJobSetting }
func (p *fakePC) isPaused() bool                              { return p.get().isPaused }
func (p *fakePC) startsAtLogin() bool                         { return p.get().hasLogin }
func (p *fakePC) discover(context.Context) []flow.Inviter     { return p.get().inviters }
func (p *fakePC) planTorch(context.Context) ([]string, error) { return p.get().torchPlan, nil }
func (p *fakePC) hasLoopbackCluster() bool                    { return p.get().isOnLoopback }
func (p *fakePC) findNetworkSetting() string                  { return p.get().networkSetting }
func (p *fakePC) listCreated(context.Context) []string        { return []string{"cached weights"} }

func (p *fakePC) setPaused(on bool) error       { return p.try(func(s *fakeState) { s.isPaused = on }) }
func (p *fakePC) setStartAtLogin(on bool) error { return p.try(func(s *fakeState) { s.hasLogin = on }) }

// try makes a change unless fakeState.failure is set.
func (p *fakePC) try(change func(*fakeState)) error {
	if err := p.get().failure; err != nil {
		return err
	}
	p.set(change)
	return nil
}

func (p *fakePC) checkFirewall(context.Context) ([]screen.Problem, *flow.Network) {
	s := p.set(func(s *fakeState) { s.firewallChecks++ })
	return s.firewall, s.publicNetwork
}

func (p *fakePC) allowFirewall(_ context.Context, networkID string) error {
	return p.try(func(s *fakeState) {
		s.elevations++
		if s.publicNetwork == nil || s.publicNetwork.ID == networkID {
			s.firewall = nil
			s.publicNetwork = nil
		}
	})
}

func (p *fakePC) isChildAlive(context.Context) bool { return !p.get().isFrozen }
func (p *fakePC) listReplacedPorts(flow.Role) []int { return p.get().replacedPorts }

func (p *fakePC) checkClock(context.Context, flow.Role) *flow.WrongClock { return p.get().wrongClock }

func (p *fakePC) restoreDatabase(context.Context) error { return p.repair("restored") }
func (p *fakePC) resetDatabase(context.Context) error   { return p.repair("empty") }

func (p *fakePC) repair(result string) error {
	if p.get().children > 0 {
		p.t.Error("the database is replaced while the child runs")
	}
	return p.try(func(s *fakeState) {
		s.database = result
		s.crash = nil
	})
}

func (p *fakePC) removePC(_ context.Context, name string) error {
	return p.try(func(s *fakeState) {
		s.others = slices.DeleteFunc(slices.Clone(s.others), func(n flow.Node) bool { return n.Name == name })
	})
}

func (p *fakePC) installTorch(context.Context, func(screen.Progress)) error {
	return p.try(func(s *fakeState) { s.torchPlan = nil })
}

func (p *fakePC) surveyComfyUIs(context.Context, *ComfyUI) (survey, error) {
	s := p.get()
	return s.comfyUIs, s.surveyError
}

func (p *fakePC) planComfyUI(context.Context) ([]string, error) { return p.get().torchPlan, nil }

func (p *fakePC) installComfyUI(_ context.Context, r recipe.Recipe, _ func(screen.Progress)) error {
	return p.try(func(s *fakeState) { s.torchPlan, s.comfyUIs.own = nil, pytorch.ComfyUI{Recipe: r} })
}

func (p *fakePC) deleteOldComfyUIs() {
	if p.get().children > 0 {
		p.t.Error("a ComfyUI is deleted while the child runs")
	}
}

func (p *fakePC) deleteComfyUI() error {
	p.deleteOldComfyUIs()
	return p.try(func(s *fakeState) { s.comfyUIs.own = pytorch.ComfyUI{} })
}

func (p *fakePC) deleteCreated(context.Context) ([]string, error) {
	return nil, p.try(func(*fakeState) {
		os.Remove(p.folder + "/" + relayFile)
		p.releaseLock()
		os.RemoveAll(p.folder)
	})
}

func (p *fakePC) specifyChild(_ context.Context, s storedState) childSpec {
	if s.listensOnLoopback() {
		return childSpec{role: s.Role, comfyUI: s.ComfyUI, address: loopbackAddress}
	}
	return childSpec{role: s.Role, comfyUI: s.ComfyUI, address: p.get().address, allowsJobs: s.JobConsent == flow.Allowed,
		allowsAllNodes: s.allowsAllNodes(), recipeID: s.RecipeID}
}

func (p *fakePC) runChild(ctx context.Context, spec childSpec) childExit {
	if crash := p.set(func(s *fakeState) { s.starts++ }).crash; crash != nil {
		return *crash
	}
	if p.set(func(s *fakeState) { s.children++; s.membership = spec.role }).children > 1 {
		p.t.Error("two children run at once")
	}
	p.set(func(s *fakeState) { s.isOnLoopback = spec.address == loopbackAddress })
	p.set(func(s *fakeState) { s.allowsJobs, s.allowsAllNodes = spec.allowsJobs, spec.allowsAllNodes })
	p.set(func(s *fakeState) { s.recipeID = spec.recipeID })
	<-ctx.Done()
	p.set(func(s *fakeState) { s.children-- })
	return childExit{}
}

func (p *fakePC) observe(context.Context, flow.Role) flow.Cluster {
	if s := p.get(); s.children > 0 && !s.isFrozen && !s.isUnregistered && s.wrongClock == nil {
		return flow.Cluster{IsReachable: true, Self: &flow.Node{GPUs: s.gpus}, Others: s.others}
	}
	return flow.Cluster{}
}

func (p *fakePC) ensureConnection(context.Context, string) (string, error) { return "secret-line", nil }

func (p *fakePC) invite(ctx context.Context, user pairing.Callbacks) (string, error) {
	if p.set(func(s *fakeState) { s.invitations++ }).isOnLoopback {
		p.t.Error("a coordinator invites although it listens only on loopback")
	}
	user.Opened([]string{"192.168.1.10:7801"})
	for {
		select {
		case <-ctx.Done():
			return "", ctx.Err()
		case id := <-p.attempts:
			if id == "" {
				return "", errCoordinatorLost
			}
			if id == expiredAttempt {
				return "", errors.New("the invitation has expired")
			}
			if user.Confirm(ctx, pairing.Attempt{ID: id, Name: "attic", Digits: "123 456"}) {
				return "attic", nil
			}
			user.Failed(pairing.ErrDigitsDiffer, 2)
		}
	}
}

func (p *fakePC) join(ctx context.Context, _ string, confirm pairing.Confirm) (string, error) {
	id := fmt.Sprint(p.set(func(s *fakeState) { s.joins++ }).joins)
	if !confirm(ctx, pairing.Attempt{ID: id, Name: "den", Digits: "123 456"}) {
		return "", pairing.ErrDigitsDiffer
	}
	p.set(func(s *fakeState) { s.membership = flow.Second })
	return "den", nil
}

func (p *fakePC) leave(context.Context) ([]string, error) {
	if p.set(func(s *fakeState) { s.membership = "" }).children > 0 {
		p.t.Error("the PC leaves while its child runs")
	}
	return nil, nil
}

// user clicks through one session.
type user struct {
	*Session
	t *testing.T
}

func (p *fakePC) open(comfyUI *ComfyUI) user {
	s := &Session{folder: p.folder, comfyUI: comfyUI, log: slog.New(slog.DiscardHandler), newSystem: func(release func()) system {
		p.set(func(*fakeState) { p.releaseLock = release })
		return p
	}}
	if err := s.start(p.ctx); err != nil {
		p.t.Fatal(err)
	}
	p.t.Cleanup(s.Close)
	return user{s, p.t}
}

func advance(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

// see checks the state and a part of the screen's text after 10 s.
func (u user) see(state screen.State, text string) Reply {
	u.t.Helper()
	advance(10 * time.Second)
	reply := u.Handle(Request{})
	if all := fmt.Sprint(reply.Screen); reply.Screen.State != state || !strings.Contains(all, text) || strings.Contains(all, "secret-line") {
		u.t.Fatalf("want %s with %q, got %s", state, text, all)
	}
	return reply
}

// click posts the action with a label, and then calls see.
func (u user) click(label string, state screen.State, text string) Reply {
	u.t.Helper()
	s := u.Handle(Request{}).Screen
	for _, a := range s.Actions {
		if a.Label == label && u.Handle(Request{Action: a.ID}).Error == "" {
			return u.see(state, text)
		}
	}
	u.t.Fatalf("cannot click %q on %v", label, s)
	return Reply{}
}

func (u user) requireRefusal(action, value string) {
	u.t.Helper()
	if reply := u.Handle(Request{action, value}); reply.Error == "" || reply.Screen.State == "" {
		u.t.Fatalf("%s %q is answered with %+v", action, value, reply)
	}
}

func requireEqual[T comparable](t *testing.T, name string, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("%s: got %v, want %v", name, got, want)
	}
}

func (p *fakePC) readAllNodesSetting() (isAllowed, isSet bool) {
	return true, p.get().hasAllNodesSetting
}

func (p *fakePC) readClusterID() string { return p.get().clusterID }
