// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package health

import (
	"maps"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
)

// Detector is the state machine. The zero value is not usable: call New.
type Detector struct {
	cluster Cluster
	now     time.Time
	actions []Action

	lastProbe      uint64
	investigations map[uint64]*investigation // by the probe that each waits for
	suspicions     map[string]suspicion      // of nodes that answered, by id
	writing        map[Key]string            // incarnations of the records that are being written
	history        map[historyKey]history
	recoveries     map[Key]*recovery
	presences      map[string]*presence // by node id
}

type historyKey struct {
	Key
	incarnation string
}

// history is the last quarantine of a key, from which the next duration follows.
type history struct {
	duration time.Duration
	ends     time.Time
	attempt  string // of the Failure that caused it
}

// historyTimeout is the time after a quarantine's end at which the backoff starts again.
const historyTimeout = 2 * backoff.Max

// New returns a detector that knows no node.
func New() *Detector {
	return &Detector{
		investigations: map[uint64]*investigation{}, suspicions: map[string]suspicion{},
		writing: map[Key]string{}, history: map[historyKey]history{}, recoveries: map[Key]*recovery{}, presences: map[string]*presence{},
	}
}

// Step takes one event and returns the actions that follow from it, which may be performed
// concurrently.
func (d *Detector) Step(now time.Time, e Event) []Action {
	d.now, d.actions = now, nil
	switch e := e.(type) {
	case Cluster:
		d.cluster = e
		d.trackRecoveries()
		d.trackPresence()
	case Report:
		d.investigate(e)
	case Failure:
		d.quarantineFailure(e)
	case Result:
		d.continueInvestigation(e)
		d.continueRecovery(e)
	case Written:
		d.finishWrite(e)
	case Tick:
		d.probeRecoveries()
	}
	return d.actions
}

// probe adds a Probe action and returns its id.
func (d *Detector) probe(p Probe) uint64 {
	d.lastProbe++
	p.ID = d.lastProbe
	d.actions = append(d.actions, p)
	return p.ID
}

// quarantine adds a Quarantine action with the next duration of the backoff, unless a record
// with the same key is being written.
func (d *Detector) quarantine(r Record, attempt string, probation func(time.Duration) time.Duration) {
	if _, busy := d.writing[r.Key]; busy {
		return
	}
	maps.DeleteFunc(d.history, func(_ historyKey, h history) bool { return d.now.Sub(h.ends) > historyTimeout })
	key := historyKey{r.Key, r.Incarnation}
	r.Duration = backoff.Next(d.history[key].duration)
	r.Probation = probation(r.Duration)
	d.history[key] = history{r.Duration, d.now.Add(r.Duration), attempt}
	d.writing[r.Key] = r.Incarnation
	d.actions = append(d.actions, Quarantine{r})
}

// finishWrite ends a Quarantine action. After a failed write the same Failure counts again.
func (d *Detector) finishWrite(w Written) {
	key := historyKey{w.Key, d.writing[w.Key]}
	delete(d.writing, w.Key)
	if h, ok := d.history[key]; ok && !w.OK {
		h.attempt = ""
		d.history[key] = h
	}
}

// quarantineFailure quarantines a node for an error that an agent reported.
func (d *Detector) quarantineFailure(f Failure) {
	if d.history[historyKey{f.Key, f.Incarnation}].attempt == f.Attempt {
		return
	}
	r := Record{Key: f.Key, Kind: f.Kind, Incarnation: f.Incarnation, Reason: f.Reason}
	d.quarantine(r, f.Attempt, func(duration time.Duration) time.Duration {
		// A donor usually fails because the network was down, so an answer earns it a retry.
		// One that answers and fails again has another problem, and waits out its quarantine.
		if f.Kind == Donor && duration == backoff.First {
			return backoff.Probation(duration)
		}
		return 0
	})
}
