// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

// The CPU time of one operation of a graph, views included. `bench recorded` measures both with SDXL.
const (
	recordSecondsPerOperation = 18e-6 // in ComfyUI, including the model's own Python
	issueSecondsPerOperation  = 8e-6  // in the worker, including PyTorch's dispatcher
)

// RecordSeconds returns the time in which ComfyUI records a forward. It records while the cluster
// computes, so this is a lower bound of the forward's time.
func RecordSeconds(operations int) float64 { return float64(operations) * recordSecondsPerOperation }

// IssueSeconds returns the time that a worker's thread spends on operations, without their arithmetic.
func IssueSeconds(operations int) float64 { return float64(operations) * issueSecondsPerOperation }
