// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

// Scheduler is the part of Backend with which the server chooses each prompt's worker.
type Scheduler interface {
	// Workers returns all registered workers, the longest idle first. The revision changes whenever
	// an earlier result of Candidates may no longer hold.
	Workers() (all []WorkerStatus, revision uint64)
	// Candidates returns the live workers that can run p, busy or not. The error says why there is none.
	Candidates(p *Prompt) ([]Candidate, error)
	// StatefulPacks returns the node packs whose state p may use. Prompts that share one start in the queue's order.
	StatefulPacks(p *Prompt) []string
	// ReserveOn reserves the named worker for p. It returns ErrBusy if the worker is not free, or
	// can no longer run p, and ErrPassedOn if it would still take similar prompts.
	ReserveOn(p *Prompt, worker string) (Lease, error)
}

// WorkerStatus is the state of a worker that matters for scheduling.
type WorkerStatus struct {
	Name    string
	Live    bool
	Problem string // why it is not live
	Leased  bool
	Closing bool // takes no further prompt
	Foreign int  // prompts that other clients sent to it directly
	Device  string
	// Models are the model files of its last prompt. They are nil if the worker is cold.
	Models []string
	// Unloads grows when the worker may have unloaded its models: after POST /free, a new
	// connection or a foreign prompt.
	Unloads uint64
}

// Candidate is a worker that can run a prompt.
type Candidate struct {
	Worker string
	// Shared names the cluster's devices on which the prompt would compute. Prompts with the same
	// name share those devices' time. It is empty if the worker has its GPU to itself.
	Shared string
	// StepSeconds is the planner's forecast for one sampler step, or 0.
	StepSeconds float64
	// ModelBytes is the size of the prompt's model files, as far as the worker reports it.
	ModelBytes int64
}
