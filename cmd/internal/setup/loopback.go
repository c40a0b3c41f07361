// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"slices"

	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/transport/address"
	"github.com/distorch/distorch/transport/identity"
)

// loopbackAddress is the --address of a cluster that only this PC can reach. It replaces the one that `up` remembers.
const loopbackAddress = "127.0.0.1"

// listensOnLoopback reports whether the child must be unreachable for other PCs now.
func (s storedState) listensOnLoopback() bool { return s.IsSinglePC && !s.isInviting }

// chooseOwnGPUs handles "Use this PC's GPUs". It asks first if commands have put this PC into a cluster that other
// PCs may depend on. It requires m.mu.
func (m *manager) chooseOwnGPUs() {
	membership := m.system.readMembership()
	if m.stored.Role == "" && membership != "" && !m.system.hasLoopbackCluster() {
		m.begin(flow.AskingToLeave, flow.UseGPUs)
		m.facts.Dialog.IsCoordinator = membership == flow.First
		return
	}
	m.begin(flow.Preparing, flow.UseGPUs, m.stopSupervisor, m.storeSinglePC, m.runRole)
}

// storeSinglePC makes this the first and only PC. It counts as a pairing, so the node pack turns its switch on.
func (m *manager) storeSinglePC(context.Context) error {
	return m.store(func(s *storedState) {
		s.Role = flow.First
		s.IsSinglePC = true
		s.Pairings++
	})
}

// openNetwork lets the next child of a single PC listen on the network, until the returned function is called. That
// function returns to loopback unless a PC has joined. For a PC that already listens on the network, both do nothing.
func (m *manager) openNetwork(ctx context.Context) (closeNetwork func()) {
	if stored, _ := m.snapshot(); !stored.IsSinglePC {
		return func() {}
	}
	_ = m.stopSupervisor(ctx) // It fails only if ctx has ended, which the invitation notices itself.
	m.storeOrLog(func(s *storedState) { s.isInviting = true })
	return func() {
		m.storeOrLog(func(s *storedState) { s.isInviting = false })
		if stored, _ := m.snapshot(); !stored.IsSinglePC {
			return
		}
		if m.stopSupervisor(ctx) == nil { // Otherwise the operation that has cancelled this one decides what runs.
			m.startSupervisor()
		}
	}
}

func (s *localSystem) hasLoopbackCluster() bool {
	if s.readMembership() != flow.First {
		return false
	}
	dir, err := identity.OpenDir(s.Config.DataDir)
	if err != nil {
		return false
	}
	cluster, err := dir.Cluster()
	return err == nil && hostport.AllLocal(cluster.Coordinators)
}

func (s *localSystem) findNetworkSetting() string {
	c := s.Config
	if s.HasSavedNetwork {
		return "a network flag that is remembered from a start in a terminal"
	}
	if c.Address != "" && !address.Local(c.Address) {
		return "the setting address"
	}
	settings := []struct {
		key       string
		addresses []string
	}{
		{"coordinator.listen", []string{c.Coordinator.Listen}},
		{"coordinator.advertise", c.Coordinator.Advertise},
		{"coordinator.etcd.client_listen", []string{c.Coordinator.Etcd.ClientListen}},
		{"agent.listen", []string{c.Agent.Listen}},
		{"health.listen", []string{c.Health.Listen}},
		{"page.listen", []string{c.Page.Listen}},
		{"comfy.listen", []string{c.Comfy.Listen}},
	}
	isOpen := func(listen string) bool { return listen != "" && !address.Local(hostport.Host(listen)) }
	for _, setting := range settings {
		if slices.ContainsFunc(setting.addresses, isOpen) {
			return "the setting " + setting.key
		}
	}
	return ""
}
