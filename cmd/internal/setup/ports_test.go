// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/advertise"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/test/support/memnet"
)

// occupyPorts returns the context of an in-memory network in which other programs listen on the ports.
func occupyPorts(t *testing.T, ports ...int) context.Context {
	ctx := network.With(t.Context(), &memnet.Network{})
	for _, port := range ports {
		listener, err := network.ListenConfig{}.Listen(ctx, "tcp", fmt.Sprint("127.0.0.1:", port))
		requireEqual(t, "error", err, nil)
		t.Cleanup(func() { listener.Close() })
	}
	return ctx
}

func TestTakenPortsAreReplacedAndRemembered(t *testing.T) {
	s := newLocalSystem(t)
	for _, step := range []struct {
		role  flow.Role
		taken []int
		want  string
	}{
		{flow.First, nil, "[]"},
		{flow.Second, []int{7801, 7802}, "[]"},
		{flow.First, []int{7801}, "[17801 17802]"},
		{flow.First, nil, "[17801 17802]"},
		{flow.First, []int{17802}, "[27801 27802]"},
		{flow.Second, []int{7800, 17800}, "[27800]"},
	} {
		_, isBlocked := s.replaceTakenPorts(occupyPorts(t, step.taken...), step.role)
		requireEqual(t, "blocked", isBlocked, false)
		requireEqual(t, fmt.Sprint(step), fmt.Sprint(s.listReplacedPorts(step.role)), step.want)
	}
	daemon := *s.Config
	_, err := advertise.ForCoordinator(t.Context(), &daemon)
	requireEqual(t, "error", err, nil)
	got := []string{daemon.Agent.Listen, daemon.Coordinator.Listen, daemon.Coordinator.Etcd.ClientListen}
	requireEqual(t, "the daemon's addresses", fmt.Sprint(got), "[127.0.0.1:27800 127.0.0.1:27801 127.0.0.1:27802]")
}

func TestPortsThatAreNotReplaced(t *testing.T) {
	s := newLocalSystem(t)
	exit, _ := s.replaceTakenPorts(occupyPorts(t, 7800, 17800, 27800, 18300, 28300), flow.Second)
	requireEqual(t, "all are taken", strings.Contains(exit.problem.Fix, "taken too"), true)

	t.Setenv("DISTORCH_COORDINATOR_LISTEN", "127.0.0.1:9000")
	s = newLocalSystem(t)
	requireEqual(t, "error", advertise.Ports{advertise.CoordinatorListen: 17801}.Save(s.Config.DataDir), nil)
	exit, _ = s.replaceTakenPorts(occupyPorts(t, 9000), flow.First)
	requireEqual(t, "the user's port is taken", strings.Contains(exit.problem.What, "port 9000 is taken"), true)
}

func TestDamagedPortsFileIsReplaced(t *testing.T) {
	s := newLocalSystem(t)
	for _, content := range []string{"", "null", `{"agent.listen": 70000}`} {
		os.WriteFile(filepath.Join(s.Config.DataDir, advertise.PortsFile), []byte(content), 0o600)
		s.replaceTakenPorts(occupyPorts(t, 7800), flow.Second)
		requireEqual(t, content, s.findListenAddress(advertise.AgentListen), "127.0.0.1:17800")
	}
}
