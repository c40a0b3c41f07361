// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import "slices"

// QueueSeconds returns the time in which replicas finish a number of equal, independent jobs, such as queued prompts,
// the rows of a batch or tiles. Each job goes to the replica that finishes it first (list scheduling).
//
// jobSeconds has the time of one job on each replica, and must not be empty. Every job also needs serialSeconds on the
// first replica's machine, for work such as encoding and decoding. The other replicas begin after startSeconds.
func QueueSeconds(jobSeconds []float64, serialSeconds float64, jobs int, startSeconds float64) float64 {
	ends, _ := schedule(jobSeconds, serialSeconds, jobs, startSeconds)
	return slices.Max(ends)
}

// schedule returns the time at which each replica of [QueueSeconds] has finished, and its number of jobs.
func schedule(jobSeconds []float64, serialSeconds float64, jobs int, startSeconds float64) (ends []float64, counts []int) {
	ends, counts = make([]float64, len(jobSeconds)), make([]int, len(jobSeconds))
	ends[0] = float64(jobs) * serialSeconds
	endOfNext := func(i int) float64 {
		if i > 0 && counts[i] == 0 { // the serial work of one job cannot overlap with this replica's jobs
			return startSeconds + serialSeconds + jobSeconds[i]
		}
		return ends[i] + jobSeconds[i]
	}
	for range jobs {
		best := 0
		for i := range jobSeconds {
			if endOfNext(i) < endOfNext(best) {
				best = i
			}
		}
		ends[best], counts[best] = endOfNext(best), counts[best]+1
	}
	return ends, counts
}
