// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package health

import (
	"cmp"
	"maps"
	"slices"
	"time"
)

const (
	// TickInterval is the time between two probes of a quarantined node.
	TickInterval = 250 * time.Millisecond
	// linkProbesPerQuarantine is how often a link is probed during its quarantine.
	linkProbesPerQuarantine = 6
)

// recovery tracks a quarantine that probes can lift.
type recovery struct {
	revision    int64     // of the record
	lastFailure time.Time // the probation counts from here
	probe       uint64    // that is pending; 0: none
}

// trackRecoveries follows the records in the store. They outlive the coordinator that wrote them.
func (d *Detector) trackRecoveries() {
	maps.DeleteFunc(d.recoveries, func(k Key, r *recovery) bool { return d.cluster.Records[k].Revision != r.revision })
	for k, r := range d.cluster.Records {
		if r.Probation > 0 && d.recoveries[k] == nil {
			d.recoveries[k] = &recovery{revision: r.Revision, lastFailure: d.now}
		}
	}
}

func sortedKeys[V any](m map[Key]V) []Key {
	return slices.SortedFunc(maps.Keys(m), func(a, b Key) int {
		return cmp.Or(cmp.Compare(a.Node, b.Node), cmp.Compare(a.Subject, b.Subject))
	})
}

// probeRecoveries probes each quarantined node, and each quarantined link that is due.
func (d *Detector) probeRecoveries() {
	for _, k := range sortedKeys(d.recoveries) {
		state, r := d.recoveries[k], d.cluster.Records[k]
		peer, hasPeer := d.cluster.Nodes[k.Subject]
		switch {
		case state.probe != 0:
		case d.cluster.Nodes[k.Node] != r.Incarnation:
			state.lastFailure = d.now // the same process may register again
		case r.Kind != Link:
			state.probe = d.probe(Probe{Kind: ProbeNode, Node: k.Node, Recovery: &k})
		case d.now.Sub(state.lastFailure) < r.Probation:
		case !hasPeer || r.PeerIncarnation != "" && r.PeerIncarnation != peer:
			state.lastFailure = d.now
		default:
			state.probe = d.probe(Probe{Kind: ProbeLink, Node: k.Node, Peer: k.Subject, Recovery: &k})
		}
	}
}

func (d *Detector) continueRecovery(result Result) {
	for k, state := range d.recoveries {
		if state.probe != result.Probe {
			continue
		}
		state.probe = 0
		r := d.cluster.Records[k]
		if result.Outcome == Passed && d.now.Sub(state.lastFailure) < r.Probation {
			return
		}
		state.lastFailure = d.now // also after a Lift, which is repeated if the record stays
		if result.Outcome == Passed {
			d.lift(r)
		}
	}
}

// lift ends a quarantine whose cause is over. A node's outage also explains the failures that were
// recorded for that node, and any failed copy, whose source the node may be.
func (d *Detector) lift(r Record) {
	if r.Kind == Unreachable {
		for _, k := range sortedKeys(d.cluster.Records) {
			if f := d.cluster.Records[k]; f.Kind == Copy || f.Node == r.Node && (f.Kind == Load || f.Kind == Donor) {
				d.actions = append(d.actions, Lift{f})
			}
		}
	}
	d.actions = append(d.actions, Lift{r})
}
