// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package event

import (
	"fmt"
	"log/slog"
	"strings"

	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/internal/base/nodename"
)

// Cause is the class of reasons for which a plan changed: few, for metrics.
type Cause string

// Causes of a plan.
const (
	CauseFirst       Cause = "first"              // the deployment is new
	CauseChanged     Cause = "deployment_changed" // by an operator or a client
	CauseRoom        Cause = "room"               // the deployment could not be placed before
	CauseGraph       Cause = "graph_corrected"
	CauseLeft        Cause = "node_left"
	CauseRestarted   Cause = "node_restarted"
	CauseMoved       Cause = "node_moved"       // to another address
	CauseUnreachable Cause = "node_unreachable" // by an endpoint or a peer
	CauseDevice      Cause = "device_lost"
	CauseFailed      Cause = "stage_failed" // to load, or while it served
	CauseFiles       Cause = "files_differ"
	CauseDrained     Cause = "drained"
	CauseFaster      Cause = "faster_plan"
	CauseReturned    Cause = "node_returned" // the nodes that it had lost are back
	CauseRemoved     Cause = "removed"       // with its deployment
	CauseEvicted     Cause = "evicted"       // from the GPUs to RAM
	CauseUnloaded    Cause = "unloaded"      // evicted from the GPUs and from RAM
	CauseWaiting     Cause = "waiting"       // for runs of other deployments to end
	CauseRequested   Cause = "requested"     // it was evicted or waited before
)

// PlanChanged is that the leader placed a deployment, or found no room for it.
type PlanChanged struct {
	Deployment string        `json:"deployment"`
	Epoch      uint64        `json:"epoch,omitempty"`
	Cause      Cause         `json:"cause"`
	Why        string        `json:"why"`
	Nodes      []string      `json:"nodes,omitempty"`     // names, in order of the stages, each once
	PlacedOn   []nodename.On `json:"placed_on,omitempty"` // the same, with their ids
	NoRoom     string        `json:"no_room,omitempty"`   // why there are no stages
	Pipelines  int           `json:"pipelines,omitempty"` // where there are several
	Split      string        `json:"split,omitempty"`     // what devices share of a stage: tokens, tensor, sums
	// PlannerFailed means that NoRoom describes an internal error, not a lack of memory.
	PlannerFailed bool `json:"planner_failed,omitempty"`
	// Trigger is set with CauseUnloaded if the plan became unusable, and is the class of Why. It is empty for an eviction.
	Trigger Cause `json:"trigger,omitempty"`
	// FailedNode is the name of the node whose failure is the cause or the trigger. It is empty for a broken link.
	FailedNode   string `json:"failed_node,omitempty"`
	FailedDevice string `json:"failed_device,omitempty"` // with CauseDevice
	Stalled      bool   `json:"stalled,omitempty"`       // with CauseUnreachable; see NodeChanged
}

// Kind implements Event.
func (PlanChanged) Kind() string { return "plan_changed" }

// Level implements Event.
func (e PlanChanged) Level() slog.Level { return warnIf(e.NoRoom != "") }

// Text implements Event.
func (e PlanChanged) Text() string {
	switch {
	case e.Cause == CauseRemoved:
		return e.Deployment + " has no plan any more: " + e.Why
	case e.Cause == CauseEvicted:
		return e.Deployment + " is evicted to RAM: " + e.Why
	case e.Cause == CauseUnloaded:
		return e.Deployment + " is unloaded: " + e.Why
	case e.Cause == CauseWaiting:
		return e.Deployment + " waits for its turn: " + e.Why
	case e.NoRoom != "" && e.Cause == CauseRoom:
		return e.Deployment + " still cannot be placed: " + e.NoRoom
	case e.NoRoom != "":
		return fmt.Sprintf("%s cannot be placed (%s): %s", e.Deployment, e.Why, e.NoRoom)
	}
	how := map[string]string{"tokens": ", with sequence parallelism", "tensor": ", with tensor parallelism", "sums": ", with tensor parallelism"}[e.Split]
	if e.Pipelines > 1 {
		how = fmt.Sprintf(" in %d pipelines%s", e.Pipelines, how)
	}
	return fmt.Sprintf("%s is placed on %s%s: %s", e.Deployment, strings.Join(e.Nodes, ", "), how, e.Why)
}

// StageLost is that an endpoint lost a stage while it drove it.
type StageLost struct {
	Deployment string `json:"deployment"`
	Epoch      uint64 `json:"epoch"`
	Stage      int    `json:"stage"`
	nodename.On
	Why string `json:"why"`
}

// Kind implements Event.
func (StageLost) Kind() string { return "stage_lost" }

// Level implements Event.
func (StageLost) Level() slog.Level { return slog.LevelWarn }

// Text implements Event.
func (e StageLost) Text() string {
	return fmt.Sprintf("%s lost stage %d on node %s: %s", e.Deployment, e.Stage, e.Node, e.Why)
}

// MemberLost is that a stage which several nodes share goes on without one of them.
type MemberLost struct {
	Deployment string `json:"deployment"`
	Epoch      uint64 `json:"epoch"`
	Stage      int    `json:"stage"`
	nodename.On
	Why   string `json:"why"`
	Class string `json:"numerics_class,omitempty"` // of the stage without it; empty: its bits stay
}

// Kind implements Event.
func (MemberLost) Kind() string { return "member_lost" }

// Level implements Event.
func (MemberLost) Level() slog.Level { return slog.LevelWarn }

// Text implements Event.
func (e MemberLost) Text() string {
	bits := ""
	if e.Class != "" {
		bits = ", so its output may differ (numerics class " + e.Class + ")"
	}
	return fmt.Sprintf("%s continues without node %s, which shared stage %d%s: %s", e.Deployment, e.Node, e.Stage, bits, e.Why)
}

// WeightsLoaded is that a node has the weights of its stages of a plan, or could not
// load them.
type WeightsLoaded struct {
	Deployment string `json:"deployment"`
	Epoch      uint64 `json:"epoch"`
	nodename.On
	Seconds float64 `json:"seconds"`
	Failed  string  `json:"failed,omitempty"`
}

// Kind implements Event.
func (WeightsLoaded) Kind() string { return "weights_loaded" }

// Level implements Event.
func (e WeightsLoaded) Level() slog.Level { return warnIf(e.Failed != "") }

// Text implements Event.
func (e WeightsLoaded) Text() string {
	if e.Failed != "" {
		return fmt.Sprintf("node %s could not load %s: %s", e.Node, e.Deployment, e.Failed)
	}
	return fmt.Sprintf("node %s loaded %s in %s", e.Node, e.Deployment, seconds(e.Seconds))
}

// WeightsCopied is that a node has read blocks of a model from another one.
type WeightsCopied struct {
	Model       string  `json:"model"` // name
	nodename.On         // that has them now
	From        string  `json:"from"` // node
	FromID      string  `json:"from_id"`
	Bytes       uint64  `json:"bytes"`
	Seconds     float64 `json:"seconds"`
	Failed      string  `json:"failed,omitempty"` // wrong bytes, say: the peer is left out
}

// Kind implements Event.
func (WeightsCopied) Kind() string { return "weights_copied" }

// Level implements Event.
func (e WeightsCopied) Level() slog.Level { return warnIf(e.Failed != "") }

// Text implements Event.
func (e WeightsCopied) Text() string {
	if e.Failed != "" {
		return fmt.Sprintf("node %s gets no blocks of %s from %s: %s", e.Node, e.Model, e.From, e.Failed)
	}
	return fmt.Sprintf("node %s copied %s of %s from %s in %s", e.Node, amount(e.Bytes), e.Model, e.From, seconds(e.Seconds))
}

func warnIf(bad bool) slog.Level {
	if bad {
		return slog.LevelWarn
	}
	return slog.LevelInfo
}

// amount formats bytes with three significant digits.
func amount(n uint64) string {
	unit, size := bytesize.Scale(float64(n), 999.5, bytesize.Tera)
	return fmt.Sprintf("%.3g %s", float64(n)/size, unit)
}

// seconds says a duration as a person does.
func seconds(s float64) string {
	switch {
	case s < 0.9995:
		return fmt.Sprintf("%.3g ms", s*1000)
	case s < 99.95:
		return fmt.Sprintf("%.3g s", s)
	}
	return fmt.Sprintf("%.0f s", s)
}
