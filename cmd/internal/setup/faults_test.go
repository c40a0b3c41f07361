// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/firewall"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// openPaired opens a session on a PC that has had a role before.
func (p *fakePC) openPaired(role flow.Role) user {
	p.set(func(s *fakeState) { s.membership = role })
	stored := storedState{Role: role, Inviter: "den", HasPeers: true, Connection: "earlier-line"}
	requireEqual(p.t, "error", writeJSON(p.folder, stateFile, stored), nil)
	return p.open(pack)
}

func TestFrozenChildIsRestarted(t *testing.T) {
	for _, role := range []flow.Role{flow.First, flow.Second} {
		simulate(t, fakeState{}, func(t *testing.T, pc *fakePC) {
			u := pc.openPaired(role)
			u.see(screen.Ready, "")
			pc.set(func(s *fakeState) { s.isFrozen = true })
			advance(30 * time.Second)
			u.see(screen.Starting, "does not answer")
			requireEqual(t, "starts after 40 s", pc.get().starts, 1)
			advance(30 * time.Second)
			requireEqual(t, "starts after 70 s", pc.set(func(s *fakeState) { s.isFrozen = false }).starts, 2)
			u.see(screen.Ready, "")
		})
	}
}

func TestOnlyAStalledChildIsRestarted(t *testing.T) {
	simulate(t, fakeState{isFrozen: true, isUnregistered: true}, func(t *testing.T, pc *fakePC) {
		u := pc.openPaired(flow.First)
		advance(4 * time.Minute)
		requireEqual(t, "starts during a virus scan", pc.get().starts, 1)
		advance(2 * time.Minute)
		requireEqual(t, "starts without an answer", pc.set(func(s *fakeState) { s.isFrozen = false }).starts, 2)
		advance(time.Hour)
		u.see(screen.Starting, "measures")
		requireEqual(t, "starts while measuring", pc.set(func(s *fakeState) { s.isUnregistered = false }).starts, 2)
		u.see(screen.Ready, "")
		pc.set(func(s *fakeState) { s.isUnregistered = true })
		advance(6 * time.Minute)
		requireEqual(t, "starts after the coordinator has stalled", pc.get().starts, 3)
	})
	simulate(t, fakeState{}, func(t *testing.T, pc *fakePC) {
		u := pc.openPaired(flow.Second)
		u.see(screen.Ready, "")
		pc.set(func(s *fakeState) { s.isUnregistered = true })
		advance(time.Hour)
		u.see(screen.Waiting, "Waiting for den")
		requireEqual(t, "starts while the first PC is off", pc.get().starts, 1)
	})
}

func TestSleepIsNoHang(t *testing.T) {
	now := time.Now()
	dog := watchdog{role: flow.First, lastPoll: now}
	dog.record(now, true, true)
	dog.record(now.Add(8*time.Hour), false, false)
	requireEqual(t, "hangs", dog.needsRestart() || dog.isUnresponsive(), false)
}

func TestWrongClockIsNamed(t *testing.T) {
	wrong := &flow.WrongClock{Today: "2 January 2026", SetupDay: "2 January 2027"}
	for role, wayOut := range map[flow.Role]string{flow.First: "Set up again", flow.Second: "Pair again"} {
		for _, crash := range []*childExit{nil, {}} {
			simulate(t, fakeState{wrongClock: wrong, crash: crash}, func(t *testing.T, pc *fakePC) {
				u := pc.openPaired(role)
				u.see(screen.Failed, "This PC's date is 2 January 2026")
				u.click(wayOut, screen.Consent, "already belongs")
				u.click("Cancel", screen.Failed, "2 January 2027")
				pc.set(func(s *fakeState) { s.wrongClock, s.crash = nil, nil })
				advance(time.Minute)
				u.see(screen.Ready, "")
			})
		}
	}
}

func TestClockIsComparedWithTheCertificates(t *testing.T) {
	const year = 365 * 24 * time.Hour
	s, now, ctx := newLocalSystem(t), time.Now(), occupyPorts(t)
	dir, err := identity.OpenDir(s.Config.DataDir)
	requireEqual(t, "error", err, nil)
	ca, err := dir.InitCluster(now.Add(-year))
	requireEqual(t, "error", err, nil)
	issue := func(slot identity.Slot, role identity.Role, at time.Time) *identity.Credentials {
		creds, err := dir.Ensure(ca, slot, identity.Subject{Role: role, Name: "den"}, at)
		requireEqual(t, "error", err, nil)
		return creds
	}
	issue(identity.SlotNode, identity.RoleAgent, now.Add(-year))
	for offset, isWrong := range map[time.Duration]bool{0: false, -2 * year: true, 30 * year: true} {
		requireEqual(t, fmt.Sprint(offset), s.findClockConflict(ctx, flow.Second, now.Add(offset)) != nil, isWrong)
	}

	// The first PC has renewed its certificate at a date that this PC has not reached.
	renewed := issue(identity.SlotCoordinator, identity.RoleCoordinator, now.Add(year))
	listener, err := network.ListenConfig{}.Listen(ctx, "tcp", "127.0.0.1:0")
	requireEqual(t, "error", err, nil)
	defer listener.Close()
	go func() {
		if conn, err := listener.Accept(); err == nil {
			tls.Server(conn, renewed.ServerTLS([]string{identity.ALPNControl})).Handshake()
			conn.Close()
		}
	}()
	dir.SaveCluster(identity.Cluster{ID: ca.Cluster(), Coordinators: []string{listener.Addr().String()}})
	want := flow.WrongClock{Today: formatDate(now), SetupDay: formatDate(now.Add(year))}
	for _, role := range []flow.Role{flow.Second, flow.First} {
		if got := s.checkClock(ctx, role); got == nil || got.SetupDay != want.SetupDay {
			t.Errorf("%s: got %v, want %v", role, got, want)
		}
	}
	issue(identity.SlotCoordinator, identity.RoleCoordinator, now)
	requireEqual(t, "after a start with the right date", s.checkClock(ctx, flow.First), nil)
}

func TestDamagedDatabase(t *testing.T) {
	crash := &childExit{reason: exitBlocked, damage: &flow.Damage{BackupTime: "2 January 2027, 10:00"}}
	simulate(t, fakeState{crash: crash, failure: errors.New("the disk is full")}, func(t *testing.T, pc *fakePC) {
		u := pc.openPaired(flow.First)
		u.see(screen.Failed, "backup is from 2 January 2027, 10:00")
		u.click("Restore the backup", screen.Failed, "disk is full")
		pc.set(func(s *fakeState) { s.failure, s.isUnregistered = nil, true })
		requireEqual(t, "connection", u.click("Try again", screen.Starting, "").Connection, "")
		requireEqual(t, "database", pc.set(func(s *fakeState) { s.isUnregistered = false }).database, "restored")
		u.see(screen.Ready, "")
		u.requireRefusal(flow.ResetDatabase, "")
	})
	crash = &childExit{reason: exitBlocked, damage: &flow.Damage{}}
	simulate(t, fakeState{crash: crash}, func(t *testing.T, pc *fakePC) {
		u := pc.openPaired(flow.First)
		u.see(screen.Failed, "no intact backup")
		u.requireRefusal(flow.RestoreBackup, "")
		u.click("Start with an empty database", screen.Ready, "")
		requireEqual(t, "database", pc.get().database, "empty")
	})
}

func TestExitCodesDecideTheRemedy(t *testing.T) {
	s := newLocalSystem(t)
	flags := filepath.Join(s.Config.DataDir, SavedFlagsFile)
	os.WriteFile(flags, nil, 0o600)
	explain := func(cause error) childExit {
		code := max(1, FindExitCode(fmt.Errorf("start: %w", cause)))
		return s.explainExit(code, "exit status", "distorch: "+cause.Error())
	}
	requireEqual(t, "damage", explain(&store.DamagedError{}).damage != nil, true)
	requireEqual(t, "damage by its text", explain(errors.New((&store.DamagedError{}).Error())).damage, nil)
	requireEqual(t, "full disk", explain(syscall.ENOSPC).problem.Fix, "Free some space on it.")
	requireEqual(t, "the flags exist", exists(flags), true)
	requireEqual(t, "reason", explain(DamagedFlagsError{errors.New("empty")}).reason, exitCrashed)
	requireEqual(t, "the flags have moved", !exists(flags) && exists(s.Config.DataDir, damagedFlagsFile), true)
}

func TestPublicNetworkNeedsAnAnswerAndOnePrompt(t *testing.T) {
	home := firewall.Network{Name: "Home", Profile: firewall.Public, IsEnabled: true, Addresses: []string{"10.0.0.2"}}
	vpn := firewall.Network{Name: "VPN", Profile: firewall.Public, IsEnabled: true}
	problems, network := describeFirewall(&firewall.State{Networks: []firewall.Network{vpn, home}}, "10.0.0.2")
	simulate(t, fakeState{firewall: problems, publicNetwork: network}, func(t *testing.T, pc *fakePC) {
		u := pc.open(pack)
		u.click("Add a PC", screen.Inviting, `"Home" as public`)
		u.requireRefusal(flow.HomeNetwork+":"+home.ID(), "")
		u.click(flow.AllowFirewallLabel, screen.Consent, `Is "Home" your home network?`)
		u.click("No", screen.Inviting, "stays closed")
		requireEqual(t, "prompts", pc.get().elevations, 0)
		u.click(flow.AllowFirewallLabel, screen.Consent, "")
		u.requireRefusal(flow.HomeNetwork+":"+vpn.ID(), "")
		requireEqual(t, "problems", len(u.click("Yes, it is my home network", screen.Inviting, "").Screen.Problems), 0)
		requireEqual(t, "prompts and invitations", [2]int{pc.get().elevations, pc.get().invitations}, [2]int{1, 1})
	})
}

func TestOldEntryOfAReinstalledPC(t *testing.T) {
	for nodes, want := range map[string]string{ // A question mark means that the PC is absent.
		"attic? attic-2":          "Remove attic",
		"attic? attic-2? attic-3": "Remove attic, Remove attic-2",
		"attic attic-2?":          "",
		"attic? attic-2?":         "",
		"gpu-2? gpu-3":            "",
	} {
		cluster := flow.Cluster{IsReachable: true, Self: &flow.Node{}}
		for name := range strings.FieldsSeq(nodes) {
			name, isAbsent := strings.CutSuffix(name, "?")
			cluster.Others = append(cluster.Others, flow.Node{Name: name, IsAbsent: isAbsent})
		}
		var labels []string
		facts := flow.Facts{Role: flow.First, HasPeers: true, Child: flow.Child{Cluster: cluster}}
		for _, a := range flow.Describe(facts).Actions {
			if a.Style == screen.Primary {
				labels = append(labels, a.Label)
			}
		}
		requireEqual(t, nodes, strings.Join(labels, ", "), want)
	}
}

func TestMissingPCNamesTheReplacedPorts(t *testing.T) {
	initial := fakeState{others: []flow.Node{{Name: "attic", IsAbsent: true}}, replacedPorts: []int{17801, 17802}}
	simulate(t, initial, func(t *testing.T, pc *fakePC) {
		u := pc.openPaired(flow.First)
		u.see(screen.Waiting, "ports: 17801, 17802")
		pc.set(func(s *fakeState) { s.others = []flow.Node{{Name: "attic"}} })
		requireEqual(t, "problems", len(u.see(screen.Ready, "").Screen.Problems), 0)
	})
}

func TestOlderBuildKeepsTheCopy(t *testing.T) {
	source, target := filepath.Join(t.TempDir(), "source"), filepath.Join(t.TempDir(), "copy")
	install := func(version string, commitUnix int64) string {
		os.WriteFile(source, []byte(version), 0o600)
		requireEqual(t, "error", upgradeCopy(source, target, build{Version: version, CommitUnix: commitUnix}), nil)
		content, _ := os.ReadFile(target)
		return string(content)
	}
	got := []string{
		install("0.9.0", 50), install("0.10.0+b", 20), install("0.9.1", 60), install("0.10.0+a", 10),
		install("0.10.0+c", 30), install("0.10.0+devel", 0), install("0.11.0", 0),
	}
	want := []string{"0.9.0", "0.10.0+b", "0.10.0+b", "0.10.0+b", "0.10.0+c", "0.10.0+devel", "0.11.0"}
	if !slices.Equal(got, want) {
		t.Errorf("the copy was %v, want %v", got, want)
	}
	os.WriteFile(target, []byte("damaged"), 0o600)
	requireEqual(t, "after damage to a newer copy", install("0.9.0", 50), "0.9.0")
}
