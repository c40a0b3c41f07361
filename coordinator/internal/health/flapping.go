// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package health

import (
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
)

// Flap damping: a node that keeps failing must stay up for a while before deployments return to it.
const (
	// freeOutages is the number of outages in quick succession after which a node is used at once.
	freeOutages = 2
	// holdDivisor scales the backoff schedule to holds of 10 s, 20 s and so on, up to 200 s.
	holdDivisor = 3
	// stableAfter is how long beyond its hold a node must stay up, or down, to end a series of outages.
	stableAfter = time.Minute
	// sameOutage is the time within which two faults count as one outage.
	sameOutage = time.Second
)

// presence is the recent history of a node's outages.
type presence struct {
	up          bool
	incarnation string
	lostDevices int
	lastFailure int64     // revision of the newest Load record
	since       time.Time // of the last change between up and down
	outages     int       // in the current series
	backoff     time.Duration
}

// hold returns how long the node must stay up before it is used.
func (p *presence) hold() time.Duration { return p.backoff / holdDivisor }

// set changes between up and down. An outage during a hold does not lengthen the hold, because no
// deployment had returned.
func (p *presence) set(up bool, now time.Time) {
	lasted := now.Sub(p.since)
	if lasted >= p.hold()+stableAfter {
		p.outages, p.backoff = 0, 0
	}
	if !up && (p.outages == 0 || lasted >= max(p.hold(), sameOutage)) {
		if p.outages++; p.outages > freeOutages {
			p.backoff = backoff.Next(p.backoff)
		}
	}
	p.up, p.since = up, now
}

// trackPresence counts outages. A restart, a lost device and a failed load are outages that end at once.
func (d *Detector) trackPresence() {
	failures := map[string]int64{}
	for _, r := range d.cluster.Records {
		if r.Kind == Load {
			failures[r.Node] = max(failures[r.Node], r.Revision)
		}
	}
	for id, incarnation := range d.cluster.Nodes {
		if d.presences[id] == nil {
			d.presences[id] = &presence{up: true, incarnation: incarnation, lostDevices: d.cluster.LostDevices[id], since: d.now}
		}
	}
	for id, p := range d.presences {
		incarnation, registered := d.cluster.Nodes[id]
		up := registered && d.cluster.Records[Key{Node: id}].Incarnation != incarnation
		interrupted := incarnation != p.incarnation || d.cluster.LostDevices[id] > p.lostDevices || failures[id] > p.lastFailure
		if p.up && (!up || interrupted) {
			p.set(false, d.now)
		}
		if up && !p.up {
			p.set(true, d.now)
		}
		p.incarnation, p.lostDevices, p.lastFailure = incarnation, d.cluster.LostDevices[id], max(p.lastFailure, failures[id])
		if !registered && d.now.Sub(p.since) > historyTimeout {
			delete(d.presences, id)
		}
	}
}

// Flapping returns the nodes that are on hold after repeated outages, by id, with the time that
// each must still stay up.
func (d *Detector) Flapping(now time.Time) map[string]time.Duration {
	out := map[string]time.Duration{}
	for id, p := range d.presences {
		switch lasted := now.Sub(p.since); {
		case p.hold() == 0:
		case p.up && lasted < p.hold():
			out[id] = p.hold() - lasted
		case !p.up && lasted < p.hold()+stableAfter:
			out[id] = p.hold()
		}
	}
	return out
}
