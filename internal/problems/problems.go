// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package problems describes what limits the use of a registered node, with a cause and a fix.
//
// The coordinator, the agent and the commands import it, so that all views use the same words. It is
// pure. Each text names its node, and can be shown on any machine.
package problems

import (
	"cmp"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/internal/base/bytesize"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// The kinds of problem. They are also checks of `distorch doctor`.
const (
	CheckGPU      = "card"
	CheckFullGPU  = "full_gpu"
	CheckPort     = "port"
	CheckLink     = "link"
	CheckAddress  = "address"
	CheckPause    = "pause"
	CheckNode     = "node"
	CheckProtocol = "protocol"
)

// The conditions in which a registered node cannot help.
const (
	Unreachable   = "unreachable"
	Paused        = "paused"
	OtherProtocol = "other_protocol" // it or the coordinator needs an upgrade
	GPUUnused     = "gpu_unused"     // a fault leaves it without any GPU
)

const (
	// slowLink is a quarter of gigabit Ethernet, in bytes per second.
	slowLink = 250e6 / 8
	// addressNoteDuration is how long a change of address is shown.
	addressNoteDuration = 24 * time.Hour
)

// Node holds the records of one node. Only Record is required.
type Node struct {
	Record *pb.NodeRecord
	Link   *pb.LinkRecord
	// Peer returns the record of a registered node, or nil. Link requires it.
	Peer func(id string) *pb.NodeRecord
	// IsUnresponsive is true if the node does not answer the coordinator.
	IsUnresponsive bool
}

// List returns a node's problems, worst first.
func List(n Node, now time.Time) []*pb.Finding {
	r, name := n.Record, n.Record.GetName()
	all := slices.Concat(describeProtocol(r), r.GetProblems(), describeLostGPUs(r), describeLink(n), describePause(r))
	if n.IsUnresponsive && !slices.ContainsFunc(all, IsUnreachable) {
		all = append(all, &pb.Finding{
			Severity: pb.Finding_BROKEN, Check: CheckNode, Text: name + " does not answer at " + r.GetAddress(),
			Mend: "check that it is on, awake and connected, then run `distorch doctor` on " + name,
		})
	}
	if from := r.GetPreviousAddress(); from != "" && from != r.GetAddress() && now.Sub(time.Unix(r.GetAddressChangedUnix(), 0)) < addressNoteDuration {
		all = append(all, &pb.Finding{
			Severity: pb.Finding_NOTE, Check: CheckAddress, Text: fmt.Sprintf("%s changed its address from %s to %s", name, from, r.GetAddress()),
			Mend: "if a PC is missing since then, run `distorch doctor` there. A DHCP reservation in the router prevents such changes",
		})
	}
	slices.SortStableFunc(all, func(a, b *pb.Finding) int { return cmp.Compare(b.GetSeverity(), a.GetSeverity()) })
	return all
}

// IsUnreachable reports whether a problem means that the coordinator does not reach the node.
func IsUnreachable(f *pb.Finding) bool {
	return f.GetSeverity() == pb.Finding_BROKEN && (f.GetCheck() == CheckPort || f.GetCheck() == CheckNode)
}

func isAboutGPU(f *pb.Finding) bool { return f.GetCheck() == CheckGPU }

// Condition returns why a node with the problems of List cannot help, or "" if it can.
func Condition(r *pb.NodeRecord, all []*pb.Finding) string {
	hasGPU := slices.ContainsFunc(r.GetDevices(), func(d *pb.Device) bool { return d.GetKind() != "" && d.GetKind() != "cpu" })
	switch {
	case slices.ContainsFunc(all, IsAboutProtocol):
		return OtherProtocol
	case slices.ContainsFunc(all, IsUnreachable):
		return Unreachable
	case r.GetPause() != nil:
		return Paused
	case !hasGPU && slices.ContainsFunc(all, isAboutGPU):
		return GPUUnused
	}
	return ""
}

// Severity returns broken, warning or note.
func Severity(f *pb.Finding) string {
	if s := f.GetSeverity(); s == pb.Finding_BROKEN || s == pb.Finding_NOTE {
		return strings.ToLower(s.String())
	}
	return "warning"
}

// UnusedGPU returns the problem of a GPU that a fault keeps from being used. needsRestart adds that
// step to the fix.
func UnusedGPU(node string, gpu *pb.SeenDevice, fix string, needsRestart bool) *pb.Finding {
	where := "on " + node
	if needsRestart {
		where = "do this on " + node + ", then restart distorch there"
	}
	return &pb.Finding{
		Severity: pb.Finding_WARNING, Check: CheckGPU, Unused: true,
		Text: fmt.Sprintf("%s does not use its %s: %s", node, gpu.GetModel(), gpu.GetReason()),
		Mend: where + ": " + cmp.Or(fix, "run `distorch doctor`, which shows the fix"),
	}
}

// FullGPU returns the problem of a GPU on which other programs hold memory that a model needs.
func FullGPU(node, device string, othersBytes, missingBytes int64) *pb.Finding {
	return &pb.Finding{
		Severity: pb.Finding_WARNING, Check: CheckFullGPU, Subject: device,
		Text: fmt.Sprintf("other programs hold %v of the GPU %s on %s, so a model lacks %v there, and is slow or cannot load",
			bytesize.Memory(othersBytes), device, node, bytesize.Memory(missingBytes)),
		Mend: "close the programs that use the GPU on " + node + ", or unload their models. The PC then uses the memory by itself",
	}
}

// IsGPUFull reports whether a node's problems include FullGPU for this device.
func IsGPUFull(all []*pb.Finding, device string) bool {
	return slices.ContainsFunc(all, func(f *pb.Finding) bool { return f.GetCheck() == CheckFullGPU && f.GetSubject() == device })
}

// describeLostGPUs returns a problem for each GPU that the node has lost.
func describeLostGPUs(r *pb.NodeRecord) (all []*pb.Finding) {
	if r.GetPause() != nil { // the owner's programs may fill the GPUs
		return nil
	}
	for _, d := range r.GetLost() {
		if d.GetOtherUse() != "" { // It returns when the other program has ended.
			continue
		}
		all = append(all, &pb.Finding{
			Severity: pb.Finding_BROKEN, Check: CheckGPU, Unused: true, Text: fmt.Sprintf("%s cannot use %s: %s", r.GetName(), d.GetName(), d.GetReason()),
			Mend: "check the driver and the programs on that GPU. The agent retries it",
		})
	}
	return all
}

// describeLink returns a problem if even the node's fastest link to another host is slow.
func describeLink(n Node) []*pb.Finding {
	rate, to := 0.0, ""
	for _, l := range n.Link.GetPeers() {
		if peer := n.Peer(l.GetNode()); peer != nil && l.GetBytesPerSecond() > rate && hostOf(peer) != hostOf(n.Record) {
			rate, to = l.GetBytesPerSecond(), peer.GetName()
		}
	}
	if rate == 0 || rate >= slowLink {
		return nil
	}
	return []*pb.Finding{{
		Severity: pb.Finding_WARNING, Check: CheckLink,
		Text: fmt.Sprintf("%s has a slow link to %s (%.3g Mbit/s), so models copy slowly and a single image gains little", n.Record.GetName(), to, rate*8/1e6),
		Mend: "connect both PCs by cable to gigabit ports, then run `distorch calibrate --cluster --refresh` on the coordinator's machine",
	}}
}

func hostOf(r *pb.NodeRecord) string {
	host, _, _ := net.SplitHostPort(r.GetAddress()) //nolint:errcheck // empty after an error
	return host
}

func describePause(r *pb.NodeRecord) []*pb.Finding {
	p, name := r.GetPause(), r.GetName()
	if p == nil {
		return nil
	}
	f := &pb.Finding{Severity: pb.Finding_NOTE, Check: CheckPause, Text: name + " was paused by its owner", Mend: "run `distorch resume` on " + name}
	if p.GetCause() != "owner" {
		f.Text = name + " is paused: " + cmp.Or(p.GetDetail(), "another program uses its GPU")
		f.Mend = "wait, or close that program. The PC returns by itself"
	}
	return []*pb.Finding{f}
}
