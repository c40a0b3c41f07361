// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

// The CPU time of one operation of a graph, views included. Both were measured with SDXL.
const (
	recordSecondsPerOperation = 18e-6 // in ComfyUI, including the model's own Python
	issueSecondsPerOperation  = 8e-6  // in the worker, including PyTorch's dispatcher
)

// RecordSeconds returns the time in which ComfyUI records a forward. It records while the cluster
// computes, so this is a lower bound of the forward's time.
func RecordSeconds(operations int) float64 { return float64(operations) * recordSecondsPerOperation }

// replayFraction is the cost of a step that reuses its recorded blocks, relative to recording all of it.
const replayFraction = 0.2

// ReplaySeconds is RecordSeconds for the later steps of an unpatched model, which reuse its recorded blocks.
func ReplaySeconds(operations int) float64 { return replayFraction * RecordSeconds(operations) }

// IssueSeconds returns the time that a worker's thread spends on operations, without their arithmetic.
func IssueSeconds(operations int) float64 { return float64(operations) * issueSecondsPerOperation }
