// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import "slices"

// QueueSeconds returns the time in which replicas finish a number of equal, independent jobs, such as the rows of a
// batch or tiles. Each job goes to the replica that finishes it first (list scheduling).
//
// jobSeconds has the time of one job on each replica, and must not be empty.
func QueueSeconds(jobSeconds []float64, jobs int) float64 {
	ends, _ := schedule(jobSeconds, jobs)
	return slices.Max(ends)
}

// schedule returns the time at which each replica of [QueueSeconds] has finished, and its number of jobs.
func schedule(jobSeconds []float64, jobs int) (ends []float64, counts []int) {
	ends, counts = make([]float64, len(jobSeconds)), make([]int, len(jobSeconds))
	for range jobs {
		best := 0
		for i := range jobSeconds {
			if ends[i]+jobSeconds[i] < ends[best]+jobSeconds[best] {
				best = i
			}
		}
		ends[best] += jobSeconds[best]
		counts[best]++
	}
	return ends, counts
}
