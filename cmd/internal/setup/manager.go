// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"runtime"
	"strings"
	"sync"

	"github.com/distorch/distorch/cmd/internal/pairing"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/recipe"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
)

// Request is one action. An empty Action only reads the screen.
type Request struct {
	Action string `json:"action"`
	Value  string `json:"value"`
}

// Reply answers a Request. It has a valid screen even with an Error.
type Reply struct {
	Screen screen.Screen `json:"screen"`
	Role   flow.Role     `json:"role"`
	// Connection is the node pack's connection line. It must not reach a browser.
	Connection string `json:"connection"`
	Pairings   int    `json:"pairings"`
	Error      string `json:"error"`
	// DataDir holds all secrets. Only the pipe sets it.
	DataDir string `json:"data_dir,omitempty"`
}

var errNotOffered = errors.New("that action is not available now; choose one on the current screen")

// manager owns a PC's setup. Slow work runs in operations, one at a time, so that handle never waits for it.
type manager struct {
	ctx     context.Context // ends all goroutines
	system  system
	folder  string
	log     *slog.Logger
	running sync.WaitGroup
	// supervisor is used only by operations. It is nil while stopped.
	supervisor *job

	mu        sync.Mutex
	stored    storedState
	facts     flow.Facts // describe adds the stored fields and those of the system
	comfyUIs  []*ComfyUI // in the order of their first requests. Closed ones stay, because their models may be in use.
	operation *job
	answer    chan bool // for the digits on the screen
	survey    survey
	proposed  recipe.Recipe // of the latest consent screen
}

// job is a cancellable goroutine.
type job struct {
	cancel context.CancelFunc
	done   chan struct{}
}

// stop cancels the job and waits for it. j may be nil.
func (j *job) stop() {
	if j != nil {
		j.cancel()
		<-j.done
	}
}

func (m *manager) startJob(parent context.Context, run func(context.Context)) *job {
	ctx, cancel := context.WithCancel(parent)
	j := &job{cancel, make(chan struct{})}
	m.running.Go(func() {
		defer close(j.done)
		defer cancel()
		run(ctx)
	})
	return j
}

// newManager loads the stored state. comfyUI is nil outside the node pack.
func newManager(ctx context.Context, sys system, folder string, comfyUI *ComfyUI, log *slog.Logger) *manager {
	m := &manager{ctx: ctx, system: sys, folder: folder, log: log, facts: flow.Facts{IsWindows: runtime.GOOS == "windows"}}
	m.facts.Owner.Copies.LimitBytes = sys.openCopies().findLimit() // The pairing states it.
	membership := sys.readMembership()
	if err := readState(folder, sys.readClusterID(), &m.stored); err != nil && !errors.Is(err, fs.ErrNotExist) {
		log.Warn("cannot read the setup state; using the role of this machine's identity", "folder", folder, "error", err)
		m.stored = storedState{Role: membership, HasPeers: membership != "", IsSinglePC: sys.hasLoopbackCluster()}
	}
	if m.stored.Role != membership { // after `distorch leave`, or with a cluster that commands have set up
		m.stored = storedState{Pairings: m.stored.Pairings}
	}
	if last := m.stored.ComfyUI; comfyUI != nil || last != nil && !exists(last.Python) {
		m.stored.ComfyUI = comfyUI
	}
	if comfyUI != nil {
		m.comfyUIs = []*ComfyUI{comfyUI}
	}
	return m
}

// start resumes the stored role.
func (m *manager) start() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.stored.Role != "" {
		m.begin(flow.Preparing, flow.Retry, m.runRole)
	}
}

// handle starts an action and returns the resulting screen. comfyUI is nil for the page and the commands.
func (m *manager) handle(request Request, comfyUI *ComfyUI) Reply {
	m.mu.Lock()
	defer m.mu.Unlock()
	if comfyUI != nil {
		m.recordComfyUI(comfyUI)
	}
	if comfyUI != nil && m.stored.ComfyUI == nil || comfyUI.canRunJobs() && !m.stored.ComfyUI.canRunJobs() {
		m.stored.ComfyUI = comfyUI // the supervisor restarts the child with it
		if m.facts.Dialog.Step == flow.AskingToInstall {
			m.begin(flow.Preparing, flow.Retry, m.runRole)
		}
	}
	var reply Reply
	if request.Action != "" {
		err := errNotOffered
		if flow.Offers(m.describe(comfyUI == nil), request.Action) {
			err = m.act(request)
		}
		if err != nil {
			reply.Error = err.Error()
		}
	}
	reply.Screen, reply.Role, reply.Connection, reply.Pairings = m.describe(comfyUI == nil), m.stored.Role, m.stored.Connection, m.stored.Pairings
	return reply
}

// describe requires m.mu.
func (m *manager) describe(isPage bool) screen.Screen {
	f, s := m.facts, m.stored
	f.Role, f.Inviter, f.HasPeers, f.HasComfyUI = s.Role, s.Inviter, s.HasPeers, s.ComfyUI != nil
	f.IsPage, f.IsPaused, f.StartsAtLogin = isPage, m.system.isPaused(), m.system.startsAtLogin()
	f.IsSinglePC = s.listensOnLoopback()
	f.OwnComfyUI = m.survey.compare(s)
	f.CanRunJobs = (s.ComfyUI.canRunJobs() || f.OwnComfyUI.Version != "") && !m.system.hasJobSetting()
	f.JobConsent, f.AllowsAllNodes = s.JobConsent, s.allowsAllNodes()
	if isAllowed, isSet := m.system.readAllNodesSetting(); isSet {
		f.AllowsAllNodes, f.HasAllNodesSetting = isAllowed, true
	}
	f.NetworkSetting = m.system.findNetworkSetting()
	if step := f.Dialog.Step; !f.Child.IsRunning && (step == flow.Idle || step == flow.Opening) {
		f.External = m.system.findExternal()
	}
	return flow.Describe(f)
}

// storeConsent records an answer about jobs. The supervisor restarts the child with it. It requires m.mu.
func (m *manager) storeConsent(id string) error {
	switch id {
	case flow.AllowJobs:
		m.stored.JobConsent = flow.Allowed
	case flow.DeclineJobs:
		m.stored.JobConsent = flow.Declined
	}
	m.stored.AllowsAllNodes = id == flow.AllowAllNodes
	m.stored.ConsentCluster = m.system.readClusterID()
	return m.save()
}

// act performs an action that the screen offers. It requires m.mu.
func (m *manager) act(request Request) error {
	switch id, argument, _ := strings.Cut(request.Action, ":"); id {
	case flow.AddPC, flow.ShareGPU:
		m.chooseRole(id)
	case flow.UseGPUs:
		m.chooseOwnGPUs()
	case flow.LeaveAndUse:
		m.begin(flow.Preparing, flow.UseGPUs, m.leave, m.storeSinglePC, m.runRole)
	case flow.LeaveAndAdd:
		m.begin(flow.Preparing, flow.AddPC, m.leave, m.invite)
	case flow.LeaveAndShare:
		m.begin(flow.Preparing, flow.ShareGPU, m.leave, m.shareWith(""))
	case flow.KeepCluster:
		m.begin(flow.Preparing, flow.Retry, m.adoptCluster, m.runRole)
	case flow.JoinFound:
		m.begin(flow.Preparing, flow.ShareGPU, m.shareWith(argument))
	case flow.JoinTyped:
		if _, err := pairing.ParseAddress(request.Value); err != nil {
			return err
		}
		m.begin(flow.Preparing, flow.ShareGPU, m.shareWith(request.Value))
	case flow.ShowDigits:
		m.facts.Dialog.Error = ""
	case flow.Match:
		m.answer <- true
		m.facts.Dialog.Step = flow.Confirmed
	case flow.Differ:
		m.answer <- false
		m.facts.Dialog.Step = flow.Preparing
	case flow.Cancel:
		m.begin(flow.Preparing, flow.Retry, m.runRole)
	case flow.Retry:
		if m.facts.Dialog.Step == flow.Opening {
			m.begin(flow.Preparing, flow.AddPC, m.stopSupervisor, m.invite)
		} else {
			m.begin(flow.Preparing, flow.Retry, m.stopSupervisor, m.runRole)
		}
	case flow.Pause, flow.Resume:
		return m.system.setPaused(id == flow.Pause)
	case flow.AllowJobs, flow.DeclineJobs, flow.AllowAllNodes, flow.DeclineAllNodes:
		return m.storeConsent(id)
	case flow.Autostart:
		return m.system.setStartAtLogin(!m.system.startsAtLogin())
	case flow.AllowFirewall, flow.HomeNetwork, flow.OtherNetwork, flow.RestoreBackup, flow.ResetDatabase, flow.SetUpAgain:
		m.startRemedy(id, argument)
	case flow.InstallTorch:
		m.begin(flow.Installing, id, m.installTorch, m.runRole)
	case flow.ReviewComfyUI, flow.ReviewPacks, flow.InstallComfyUI, flow.DeleteComfyUI:
		m.startComfyUIAction(id, request.Action)
	case flow.RemovePC:
		m.begin(flow.AskingToRemovePC, request.Action)
		m.facts.Dialog.Peer = argument
	case flow.ConfirmRemovePC:
		m.begin(flow.Preparing, request.Action, func(ctx context.Context) error { return m.system.removePC(ctx, argument) }, m.runRole)
	case flow.Remove:
		m.begin(flow.Listing, id, m.listCreated)
	case flow.ConfirmRemove:
		m.begin(flow.Deleting, flow.Remove, m.stopSupervisor, m.remove)
	default:
		return m.actForOwner(id, request.Value)
	}
	return nil
}

// startRemedy performs an action of act that repairs a fault. It requires m.mu.
func (m *manager) startRemedy(id, argument string) {
	switch id {
	case flow.AllowFirewall:
		m.askOrAllowFirewall()
	case flow.HomeNetwork:
		m.startElevation(argument)
	case flow.OtherNetwork:
		m.declinePublicNetwork()
	case flow.RestoreBackup:
		m.begin(flow.Preparing, id, m.stopSupervisor, m.repairWith(m.system.restoreDatabase), m.runRole)
	case flow.ResetDatabase:
		m.begin(flow.Preparing, id, m.stopSupervisor, m.repairWith(m.system.resetDatabase), m.runRole)
	case flow.SetUpAgain:
		m.askToSetUpAgain()
	}
}

// chooseRole starts pairing. It asks first if the PC would leave a cluster that has other PCs. It requires m.mu.
func (m *manager) chooseRole(id string) {
	switch membership := m.system.readMembership(); {
	case id == flow.AddPC && membership != flow.Second:
		m.begin(flow.Opening, id, m.adoptCluster, m.invite)
	case m.stored.Role == flow.First && !m.stored.HasPeers:
		m.begin(flow.Preparing, id, m.leave, m.shareWith(""))
	case membership == "":
		m.begin(flow.Searching, id, m.shareWith(""))
	default:
		m.begin(flow.AskingToLeave, id)
		m.facts.Dialog.IsCoordinator = membership == flow.First
	}
}

// begin cancels the current operation, and runs the parts in order once it has ended. After an error,
// "Try again" posts the given action. It requires m.mu.
func (m *manager) begin(step flow.Step, action string, parts ...func(context.Context) error) {
	previous := m.operation
	if previous != nil {
		previous.cancel()
	}
	m.facts.Dialog = flow.Dialog{Step: step, Action: action}
	m.operation = m.startJob(m.ctx, func(ctx context.Context) {
		previous.stop()
		for _, run := range parts {
			if ctx.Err() != nil {
				return
			}
			if err := run(ctx); err != nil {
				m.show(ctx, flow.Dialog{Step: flow.Failed, Action: action, Error: toSentence(err.Error())})
				return
			}
		}
	})
}

// toSentence formats an error message for a screen.
func toSentence(message string) string {
	text := strings.TrimSuffix(message, ".") + "."
	if 'a' <= text[0] && text[0] <= 'z' && !strings.HasPrefix(text, "distorch") {
		return strings.ToUpper(text[:1]) + text[1:]
	}
	return text
}

// update changes the facts unless ctx has ended, so a cancelled operation cannot overwrite its successor's screen.
func (m *manager) update(ctx context.Context, change func(*flow.Facts)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if ctx.Err() == nil {
		change(&m.facts)
	}
}

func (m *manager) show(ctx context.Context, d flow.Dialog) {
	m.update(ctx, func(f *flow.Facts) { f.Dialog = d })
}

func (m *manager) snapshot() (storedState, flow.Facts) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.stored, m.facts
}

// store changes the stored state. After an error, the change still applies to this process.
func (m *manager) store(change func(*storedState)) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	change(&m.stored)
	return m.save()
}

// save writes the stored state. It requires m.mu.
func (m *manager) save() error {
	if err := writeJSON(m.folder, stateFile, m.stored); err != nil {
		return fmt.Errorf("cannot save the setup in %s: %w; %s", m.folder, err, writeAdvice)
	}
	return nil
}

func (m *manager) storeOrLog(change func(*storedState)) {
	if err := m.store(change); err != nil {
		m.log.Warn("cannot save the setup state", "error", err)
	}
}
