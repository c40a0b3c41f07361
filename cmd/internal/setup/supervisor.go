// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"slices"
	"time"

	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/backoff"
)

const (
	// The cluster is polled every startPollInterval while a PC is starting, and otherwise every pollInterval.
	startPollInterval = 500 * time.Millisecond
	pollInterval      = 3 * time.Second
	// stableTime is how long a child must run to reset the backoff and the count of crashes.
	stableTime = time.Minute
)

// childSpec determines how the child is started. The supervisor restarts the child when it changes.
type childSpec struct {
	role    flow.Role
	comfyUI *ComfyUI
	address string // empty: the configured one
	build   int64  // modification time of the program's copy, in Unix nanoseconds
	// allowsJobs is true if the first PC's ComfyUI may send jobs.
	allowsJobs bool
	// allowsAllNodes is true if those jobs may have the nodes of all installed packs.
	allowsAllNodes bool
	// recipeID names the recipe of distorch's own ComfyUI if jobs use it, and is otherwise empty.
	recipeID string
}

// childExit describes why a child has ended.
type childExit struct {
	problem screen.Problem
	reason  exitReason
	damage  *flow.Damage // nil unless the database is damaged
}

type exitReason int

const (
	exitCrashed exitReason = iota
	exitBlocked            // an immediate restart would fail in the same way
	exitRemoved            // the cluster refuses this PC's identity
)

func (m *manager) startSupervisor() {
	if m.supervisor == nil {
		m.supervisor = m.startJob(m.ctx, m.supervise)
	}
}

func (m *manager) stopSupervisor(ctx context.Context) error {
	m.supervisor.stop()
	m.supervisor = nil
	m.update(m.ctx, func(f *flow.Facts) { f.Child, f.Joining, f.Firewall, f.FirewallError = flow.Child{}, "", nil, "" })
	return ctx.Err()
}

// supervise keeps the child running, with exponential backoff. It waits while distorch runs without the manager.
func (m *manager) supervise(ctx context.Context) {
	if stored, _ := m.snapshot(); !stored.listensOnLoopback() { // Windows Firewall does not filter loopback.
		defer m.startJob(ctx, m.watchFirewall).stop()
	}
	if stored, _ := m.snapshot(); stored.Role == flow.Second {
		defer m.startJob(ctx, m.watchComfyUIs).stop()
	}
	defer m.startJob(ctx, m.watchOwner).stop()
	retry := backoff.Retry{First: time.Second, Max: time.Minute}
	for ctx.Err() == nil {
		if m.system.findExternal() != "" {
			backoff.Sleep(ctx, pollInterval)
			continue
		}
		began := time.Now()
		exit, hasCrashed := m.runChild(ctx)
		if !hasCrashed {
			continue
		}
		if time.Since(began) > stableTime {
			retry.Reset()
		}
		stored, _ := m.snapshot()
		clock := m.system.checkClock(ctx, stored.Role) // A child that exits at once is never examined.
		m.log.Warn("distorch has stopped and will be restarted", "cause", exit.problem.What)
		m.update(ctx, func(f *flow.Facts) {
			f.Child.Problem, f.Child.IsRemoved = exit.problem, f.Child.IsRemoved || exit.reason == exitRemoved
			f.Child.Damage = exit.damage
			f.Child.WrongClock = clock
			if f.Child.Crashes++; exit.reason == exitBlocked {
				f.Child.Crashes = flow.MaxCrashes
			}
		})
		retry.Wait(ctx)
	}
}

// runChild runs one child until it exits, ctx ends or its childSpec changes.
func (m *manager) runChild(ctx context.Context) (_ childExit, hasCrashed bool) {
	// This also saves the ComfyUI of this start, which a start at login needs.
	m.storeOrLog(func(s *storedState) { s.keepConsentOnlyFor(m.system.readClusterID()) })
	stored, _ := m.snapshot()
	if err := m.saveModelFolders(); err != nil {
		return childExit{problem: describeUnsavedFolders(err), reason: exitBlocked}, true
	}
	spec := m.system.specifyChild(ctx, stored)
	m.update(ctx, func(f *flow.Facts) {
		f.Child.IsRunning = true
		f.Child.IsUnresponsive = false
	})
	defer m.update(ctx, func(f *flow.Facts) { f.Child.IsRunning, f.Child.Cluster = false, flow.Cluster{} })
	running, restart := context.WithCancel(ctx)
	defer m.startJob(running, func(ctx context.Context) {
		m.watchChild(ctx, spec)
		restart()
	}).stop()
	exit := m.system.runChild(running, spec)
	return exit, running.Err() == nil
}

// watchChild polls the cluster until ctx ends, spec is outdated or the child needs a restart.
func (m *manager) watchChild(ctx context.Context, spec childSpec) {
	began, needsConnection := time.Now(), spec.role == flow.First
	dog := watchdog{role: spec.role, lastPoll: began}
	for {
		stored, _ := m.snapshot()
		if m.system.specifyChild(ctx, stored) != spec {
			return
		}
		cluster, line := m.system.observe(ctx, spec.role), stored.Connection
		if err := m.saveModelFolders(); err != nil && cluster.Self != nil {
			cluster.Self.Problems = append(cluster.Self.Problems, describeUnsavedFolders(err))
		}
		if needsConnection && cluster.Self != nil {
			if valid, err := m.system.ensureConnection(ctx, line); err != nil {
				cluster.Self.Problems = append(cluster.Self.Problems, screen.Problem{Severity: screen.Error, What: "ComfyUI cannot connect to distorch.", Fix: toSentence(err.Error())})
			} else {
				line, needsConnection = valid, false
			}
		}
		if isFirstPeer := !stored.HasPeers && len(cluster.Others) > 0; isFirstPeer || line != stored.Connection {
			m.storeOrLog(func(s *storedState) { s.Connection, s.HasPeers = line, s.HasPeers || isFirstPeer })
		}
		if stored.IsSinglePC && stored.isInviting && len(cluster.Others) > 0 { // The pairing ended on the other PC, but not on this one.
			m.storeOrLog(func(s *storedState) { s.IsSinglePC = false })
		}
		isStable := time.Since(began) > stableTime
		m.update(ctx, func(f *flow.Facts) { recordCluster(f, spec.role, cluster, isStable) })
		if m.examineChild(ctx, &dog, cluster) {
			return
		}
		interval := pollInterval
		if cluster.Self == nil && !isStable {
			interval = startPollInterval
		}
		if !backoff.Sleep(ctx, interval) {
			return
		}
	}
}

func describeUnsavedFolders(err error) screen.Problem {
	return screen.Problem{Severity: screen.Error, What: "Cannot save the list of model folders: " + err.Error(), Fix: toSentence(writeAdvice)}
}

func recordCluster(f *flow.Facts, role flow.Role, cluster flow.Cluster, isStable bool) {
	isJoining := func(n flow.Node) bool { return n.Name == f.Joining }
	i := slices.IndexFunc(cluster.Others, isJoining)
	if hasLeft := i < 0 && slices.ContainsFunc(f.Child.Cluster.Others, isJoining); hasLeft || i >= 0 && !cluster.Others[i].IsAbsent {
		f.Joining = ""
	}
	f.Child.Cluster, f.Child.IsRemoved = cluster, f.Child.IsRemoved && !cluster.IsReachable
	if isStable {
		f.Child.Crashes = 0
	} else if cluster.Self != nil || role == flow.First && cluster.IsReachable {
		f.Child.Crashes = min(f.Child.Crashes, flow.MaxCrashes-1) // the next crash shows the error again
	}
}

// watchFirewall reads the firewall's rules with backoff, because each reading starts PowerShell.
func (m *manager) watchFirewall(ctx context.Context) {
	retry := backoff.Retry{First: 10 * time.Second, Max: 10 * time.Minute}
	for {
		m.readFirewall(ctx)
		if !retry.Wait(ctx) {
			return
		}
	}
}
