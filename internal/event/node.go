// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package event

import (
	"fmt"
	"log/slog"

	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/internal/base/nodename"
)

// NodeChange is what became of a node.
type NodeChange string

// Changes of a node.
const (
	NodeJoined      NodeChange = "joined" // or came back
	NodeLeft        NodeChange = "left"
	NodeUnreachable NodeChange = "unreachable" // though its lease may live
	NodeReachable   NodeChange = "reachable"   // again
	NodeCordoned    NodeChange = "cordoned"
	NodeUncordoned  NodeChange = "uncordoned"
	NodeDrained     NodeChange = "drained"
	NodeRemoved     NodeChange = "removed"
)

// NodeChanged is that a node came, went or was set aside.
type NodeChanged struct {
	nodename.On
	Change NodeChange `json:"change"`
	// Address is where others reach it, if that is known.
	Address string `json:"address,omitempty"`
	Peer    string `json:"peer,omitempty"` // unreachable, or reachable again, from this node alone
	PeerID  string `json:"peer_id,omitempty"`
	Why     string `json:"why,omitempty"`
	// Stalled qualifies NodeUnreachable: the node answers, but a forward makes no progress on it.
	Stalled bool `json:"stalled,omitempty"`
	// Expected makes NodeLeft no warning: the node was not seen to fail.
	Expected bool `json:"-"`
}

// Kind implements Event.
func (NodeChanged) Kind() string { return "node_changed" }

// Level implements Event.
func (e NodeChanged) Level() slog.Level {
	return warnIf(e.Change == NodeLeft && !e.Expected || e.Change == NodeUnreachable)
}

// Text implements Event.
func (e NodeChanged) Text() string {
	text := "node " + e.Node + " "
	switch e.Change {
	case NodeUnreachable:
		if e.Stalled {
			text += "has stalled"
		} else {
			text += "cannot be reached"
		}
	case NodeReachable:
		text += "can be reached again"
	case NodeDrained: // told when it begins
		text += "is being drained"
	case NodeJoined, NodeLeft:
		text += string(e.Change)
	default:
		text += "was " + string(e.Change)
	}
	if e.Peer != "" {
		text += " from node " + e.Peer
	}
	if e.Why != "" {
		text += ": " + e.Why
	}
	return text
}

// Leading is that a coordinator leads, or stopped to.
type Leading struct {
	Coordinator string `json:"coordinator"` // its address
	Leads       bool   `json:"leads"`
}

// Kind implements Event.
func (Leading) Kind() string { return "leading" }

// Level implements Event.
func (Leading) Level() slog.Level { return slog.LevelInfo }

// Text implements Event.
func (e Leading) Text() string {
	if e.Leads {
		return "coordinator " + e.Coordinator + " leads"
	}
	return "coordinator " + e.Coordinator + " leads no more"
}

// DeviceChanged is that a node lost a device, or has it back.
type DeviceChanged struct {
	nodename.On
	Device string `json:"device"`
	Lost   string `json:"lost,omitempty"`  // why; empty: it is back
	Cause  Cause  `json:"cause,omitempty"` // of the loss, if it is one of those below
}

// Causes of a lost device.
const (
	CauseWorkerFrozen Cause = "worker_frozen" // its process was suspended
	CauseWorkerExited Cause = "worker_exited"
	CauseHung         Cause = "hung"
)

// Kind implements Event.
func (DeviceChanged) Kind() string { return "device_changed" }

// Level implements Event.
func (e DeviceChanged) Level() slog.Level { return warnIf(e.Lost != "") }

// Text implements Event.
func (e DeviceChanged) Text() string {
	if e.Lost != "" {
		return fmt.Sprintf("node %s lost device %s: %s", e.Node, e.Device, e.Lost)
	}
	return fmt.Sprintf("node %s has device %s again", e.Node, e.Device)
}

// DeviceFull reports that steps are slow because other programs have filled a GPU.
type DeviceFull struct {
	nodename.On
	Device          string  `json:"device"`
	OthersBytes     uint64  `json:"others_bytes"` // that other programs hold
	Seconds         float64 `json:"seconds"`      // of the device's part of a forward
	ForecastSeconds float64 `json:"forecast_seconds"`
	Pages           bool    `json:"pages,omitempty"` // the driver pages GPU memory to RAM
}

// Kind implements Event.
func (DeviceFull) Kind() string { return "device_full" }

// Level implements Event.
func (DeviceFull) Level() slog.Level { return slog.LevelWarn }

// Text implements Event.
func (e DeviceFull) Text() string {
	paging := ""
	if e.Pages {
		paging = " and the driver is paging it to RAM"
	}
	return fmt.Sprintf("%s of node %s took %.3g s instead of %.3g s, because the GPU is full%s; other programs hold %s of it, so close them or raise its reserve in agent.devices",
		e.Device, e.Node, e.Seconds, e.ForecastSeconds, paging, bytesize.Memory(e.OthersBytes))
}

// MemoryLent is that a device leaves memory to other programs, or takes it back.
type MemoryLent struct {
	nodename.On
	Device string `json:"device"`
	Bytes  uint64 `json:"bytes"` // lent after this; 0: all is taken back
}

// Kind implements Event.
func (MemoryLent) Kind() string { return "memory_lent" }

// Level implements Event.
func (MemoryLent) Level() slog.Level { return slog.LevelInfo }

// Text implements Event.
func (e MemoryLent) Text() string {
	if e.Bytes == 0 {
		return fmt.Sprintf("node %s has all memory of %s back", e.Node, e.Device)
	}
	return fmt.Sprintf("node %s lends %s of %s to other programs", e.Node, bytesize.Memory(e.Bytes), e.Device)
}
