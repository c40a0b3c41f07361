// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package schedule

import "time"

// Remaining returns the expected time until a run ends if it shares nothing. It returns 0 if no
// prompt of its kind has ended and the planner has suggested no time.
func (t *Times) Remaining(r *Run, now time.Time) time.Duration {
	b := newBoard(t, now, []Worker{{Name: r.worker, Run: r}}, 0)
	if b.findRunRow(r.work.Kind).isGuess {
		return 0
	}
	return toDuration(b.freeAt[0])
}

// ExpireCandidates makes Decide ask again for the candidates of one demand.
func (q *Queue) ExpireCandidates(name string) {
	if d := q.demands[name]; d != nil {
		q.releaseSet(d.set)
		d.set = nil
	}
}
