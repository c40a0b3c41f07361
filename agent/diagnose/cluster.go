// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnose

import (
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/problems"
)

// Member describes a cluster node, as reported by the coordinator and by the node itself.
type Member struct {
	Name    string
	Address string
	Version string
	System  string // selects the commands in fixes; see Facts.System
	// Asked is true if the node was queried. Error is the reason why it did not answer.
	Asked bool
	Error string
	// Offset is how far the node's clock is ahead of the caller's. Within is the uncertainty of
	// Offset: half of the call's duration.
	Offset, Within time.Duration
	Peers          []Peer // the results of the node's own dials
	// Problems are those that the coordinator knows. They are shown if the node does not answer.
	// Another protocol is always shown.
	Problems      []Finding
	IsUnreachable bool // Problems explain why it does not answer
}

// Missing is a node that belongs to the cluster but is not registered at the moment.
type Missing struct {
	Name         string
	Since        string // such as "since 15:18"; empty if unknown
	Measuring    bool   // its agent has started, and is still measuring the machine
	NeedsNetwork bool   // it had a network address, and all registered nodes are on loopback
}

// Away reports the nodes that are missing.
func Away(all []Missing) []Finding {
	var out []Finding
	for _, m := range all {
		f := Finding{Severity: Warning, Check: CheckNode, Subject: m.Name, Text: strings.TrimSpace("missing "+m.Since) + ": its agent is not running, or the machine is off or cannot reach the coordinator",
			Mend: "run `distorch doctor` on " + m.Name + ", which finds the cause; if the machine is gone for good: distorch nodes remove " + m.Name}
		if m.NeedsNetwork {
			f.Text = strings.TrimSpace("missing "+m.Since) + ": it was on the network, but the cluster now uses only loopback addresses"
			f.Mend = "connect the coordinator's machine to the network; if it is connected, restart it with: distorch up --address IP"
		}
		if m.Measuring {
			f = Finding{Severity: Note, Check: CheckNode, Subject: m.Name, Text: "its agent has started and is measuring the machine, which takes a few seconds"}
		}
		out = append(out, f)
	}
	return out
}

// CutOff reports a running agent that is partitioned from the cluster's state store.
func CutOff(err error) Finding {
	return Finding{Severity: Broken, Check: CheckNode, Text: "its agent is running but cannot reach the coordinator: " + err.Error(),
		Mend: "start the coordinator on its machine again; if it is running, check that machine: distorch doctor"}
}

// Asleep reports a cluster machine whose agent is not running, with the results of dialling the
// coordinators. first is true on the coordinator's machine.
func Asleep(first bool, coordinators []Peer) Finding {
	f := Finding{Severity: Warning, Check: CheckNode, Text: "its agent is not running", Mend: "distorch agent, as before; it needs no token"}
	if first {
		f.Mend = "distorch up, as before"
		return f
	}
	for _, p := range coordinators {
		if p.Failure == "" {
			f.Text += "; the coordinator answers at " + p.Address
			return f
		}
	}
	if len(coordinators) > 0 {
		why := Coordinator("", coordinators[0])
		f.Text, f.Mend = f.Text+", and the coordinator does not answer: "+why.Text, why.Mend
	}
	return f
}

// Coordinator returns the finding for a node's attempt to dial a coordinator.
func Coordinator(node string, p Peer) Finding {
	f := reach(node, "", p)
	host, port, err := net.SplitHostPort(p.Address)
	switch {
	case p.Failure == "":
	case p.Failure == PeerRefused:
		f.Mend = "start the coordinator there: distorch up, as before"
		if !loopback(host) {
			f.Mend += "; " + describeMoveFix(port)
		}
	case (p.Failure == PeerNoRoute || p.Failure == PeerSilent) && !loopback(host):
		f.Mend = "check that the coordinator's machine is on and in this network. If `distorch doctor` there shows another address, " +
			"start this agent with --coordinator IP:" + port + ", or with a new token if it has never joined. " +
			"If it shows this address, open port " + port + " there: " + OpenPort(p.System, port)
	case p.Failure == PeerIdentity && !loopback(host):
		f.Mend = describeMoveFix(port) + ". If it shows this address, check the clocks of both machines"
	case p.Failure == PeerNoName:
		f.Mend = "add the name to DNS, or give the coordinator an IP address: distorch up --advertise IP:PORT"
	case err == nil && loopback(host):
		f.Mend = "give the coordinator an address that others reach"
	}
	return f
}

// describeMoveFix returns the fix for a coordinator whose old address now belongs to another machine.
func describeMoveFix(port string) string {
	return "if `distorch doctor` on the coordinator's machine shows another address, start this agent with --coordinator IP:" + port +
		", or with a new token if it has never joined"
}

const (
	// A clock offset of skew causes a warning. From farSkew on, certificates that are issued on one
	// machine are rejected on another.
	skew, farSkew = 5 * time.Second, 5 * time.Minute
)

// Cluster checks versions, clocks and connectivity between nodes. about lists the members whose own
// findings are shown too. Those findings already include the members' outgoing connections, so
// Cluster reports only the connections from other members to them.
func Cluster(members []Member, about []string) []Finding {
	var out []Finding
	for _, m := range members {
		for _, p := range m.Problems {
			if m.Error != "" || p.Check == problems.CheckProtocol {
				out = append(out, p)
			}
		}
		if m.Error != "" && !m.IsUnreachable {
			out = append(out, Finding{Severity: Broken, Check: CheckPort, Subject: m.Name, Text: "its agent does not answer: " + m.Error, Mend: "look at the log of the agent on " + m.Name})
		}
		if slices.Contains(about, m.Name) {
			continue
		}
		for _, p := range m.Peers {
			if slices.Contains(about, p.Name) {
				out = append(out, reach(m.Name, m.Address, p))
			}
		}
	}
	out = append(out, clocks(members)...)
	return append(out, versions(members)...)
}

func clocks(members []Member) []Finding {
	var out []Finding
	for _, m := range members {
		off := m.Offset.Abs() - m.Within
		if !m.Asked || m.Error != "" || off < skew {
			continue
		}
		way := "ahead of"
		if m.Offset < 0 {
			way = "behind"
		}
		f := Finding{Severity: Warning, Check: CheckClock, Subject: m.Name, Text: fmt.Sprintf("its clock is %s %s this machine's", m.Offset.Abs().Round(time.Second), way), Mend: "on " + m.Name + ", or here if this one is off: " + setClock(m.System)}
		if off >= farSkew {
			f.Severity = Broken
		}
		out = append(out, f)
	}
	return out
}

// versions reports nodes with different releases.
func versions(members []Member) []Finding {
	if len(members) == 0 {
		return nil
	}
	by := map[string][]string{}
	for _, m := range members {
		by[m.Version] = append(by[m.Version], m.Name)
	}
	if len(by) == 1 {
		return []Finding{{Severity: OK, Check: CheckVersion, Text: fmt.Sprintf("%s on %s", members[0].Version, plural(len(members), "node"))}}
	}
	var list []string
	names := make([]string, 0, len(by))
	for v := range by {
		names = append(names, v)
	}
	slices.Sort(names)
	for _, v := range names {
		slices.Sort(by[v])
		list = append(list, v+" on "+strings.Join(by[v], ", "))
	}
	return []Finding{{Severity: Warning, Check: CheckVersion, Text: "nodes run different versions: " + strings.Join(list, "; "), Mend: "install the same release everywhere"}}
}
