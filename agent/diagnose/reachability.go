// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnose

import (
	"fmt"
	"net"
	"slices"
)

// splitAddress returns the host and the port, or a word in place of a missing port.
func splitAddress(address string) (host, port string) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return address, "PORT"
	}
	return host, port
}

// Inbound is the evidence about a node that reaches the coordinator, while the reverse connection fails.
type Inbound struct {
	Node          Peer
	Source        string // the IP address from which the node's connections arrive
	IsOtherServer bool   // the port is open, but the handshake fails
	IsListening   bool   // the node's agent listens at its address
}

// Explain returns the cause and the fix. It names a firewall only if the address is known to be right.
func (in Inbound) Explain() Finding {
	name := in.Node.Name
	host, port := splitAddress(in.Node.Address)
	var cause, fix string
	switch ip := net.ParseIP(host); {
	case loopback(host) && !loopback(in.Source):
		cause, fix = "that address works only on "+name+" itself", "start its agent with `--address "+in.Source+"`, and without --listen and --advertise"
	case in.IsOtherServer:
		cause, fix = "another node or program answers there", "give its agent an address and a port of its own with --listen or --advertise"
	case !in.IsListening:
		cause, fix = "its agent does not listen at that address", "correct its agent's --advertise, or forward that port to the agent"
	case loopback(host):
		cause, fix = "the tunnel does not forward that port", fmt.Sprintf("add `-L %s:%s` to the ssh command", port, in.Node.Address)
	case ip == nil:
		cause = "the coordinator does not resolve that name to this node, or cannot connect to its port"
		fix = "start its agent with `--address " + in.Source + "` instead of --advertise, or correct the name and open port " + port
	case !ip.Equal(net.ParseIP(in.Source)):
		cause = "its connections come from " + in.Source + ", so it has a second network or is behind NAT"
		fix = "start its agent with `--address " + in.Source + "`. Behind NAT, forward port " + port + " and use --advertise"
	default:
		return explainFirewall(Broken, in.Node, "it reaches the coordinator, but the coordinator cannot connect to "+in.Node.Address)
	}
	return Finding{Severity: Broken, Check: CheckPort, Subject: name, Text: fmt.Sprintf("%s cannot be reached at %s: %s", name, in.Node.Address, cause), Mend: fix}
}

// Outbound explains why a node cannot connect to a peer that is known to run. coordinatorHost is the
// IP address at which the node has just reached the coordinator.
func Outbound(node string, p Peer, coordinatorHost string) Finding {
	host, _ := splitAddress(p.Address)
	if host == coordinatorHost && !loopback(host) && p.Failure != PeerRefused { // a wrong port refuses too
		return explainFirewall(Warning, p, node+" reaches the coordinator there, but cannot connect to "+p.Address)
	}
	return Finding{
		Severity: Warning, Check: CheckPort, Subject: p.Name, Text: fmt.Sprintf("%s cannot connect to %s at %s, although both are running", node, p.Name, p.Address),
		Mend: fmt.Sprintf("give %s an --address that %s can reach, or open or forward that port", p.Name, node),
	}
}

func explainFirewall(s Severity, p Peer, evidence string) Finding {
	_, port := splitAddress(p.Address)
	return Finding{Severity: s, Check: CheckPort, Subject: p.Name, Text: p.Name + " is blocked by a firewall: " + evidence, Mend: "on " + p.Name + ": " + OpenPort(p.System, port)}
}

// Unanswered reports an agent whose process runs but does not answer on its own machine. lostAddress
// is the agent's address if the machine no longer has it, and otherwise empty.
func Unanswered(lostAddress string) Finding {
	if lostAddress != "" {
		return Finding{
			Severity: Broken, Check: CheckNode, Text: "its agent is running at " + lostAddress + ", but this machine no longer has that address",
			Mend: "connect the network again, or restart distorch without the old address in its flags",
		}
	}
	return Finding{
		Severity: Warning, Check: CheckNode, Text: "its agent is running but does not answer yet: it is starting, or waiting for the coordinator",
		Mend: "its terminal or log names the step that it waits for",
	}
}

// CoordinatorPorts checks the coordinators for a node that has no connection to the cluster. stores
// holds the results for etcd's ports. One open and one unresponsive port of a host prove a
// firewall.
func CoordinatorPorts(node string, coordinators, stores []Peer) (out []Finding) {
	hasAddress := slices.ContainsFunc(coordinators, func(c Peer) bool { return c.Failure != PeerNoName })
	for _, c := range coordinators {
		if c.Failure == PeerNoName && hasAddress { // the host name is only a fallback, which few home networks resolve
			continue
		}
		if c.Failure != "" {
			out = append(out, Coordinator(node, c))
			continue
		}
		host, _ := splitAddress(c.Address)
		for _, s := range stores {
			if h, _ := splitAddress(s.Address); h == host && !loopback(h) && (s.Failure == PeerSilent || s.Failure == PeerNoRoute) {
				f := explainFirewall(Broken, s, c.Address+" answers, but "+s.Address+" does not")
				f.Subject = ""
				return []Finding{f}
			}
		}
		return []Finding{Coordinator(node, c)} // one address is enough
	}
	return out
}
