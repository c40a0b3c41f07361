// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package batch describes batches of ComfyUI prompts. A batch is one workflow and its variations: the
// Cartesian product of the seeds and the values of each varied input. The package has the JSON types of
// /v1/batches and enumerates the variations.
//
// The coordinator and the commands import it. It does no I/O.
package batch

import (
	"encoding/json"
	"time"
)

// Request is the body of POST /v1/batches.
type Request struct {
	Name string `json:"name,omitempty"`
	// Key is the idempotency key. If it is empty, the digest of the content is used.
	Key string `json:"key,omitempty"`
	// Prompt is a workflow in ComfyUI's API format.
	Prompt    json.RawMessage `json:"prompt"`
	ExtraData json.RawMessage `json:"extra_data,omitempty"`
	// Seeds lists numbers and inclusive ranges, as in "1..500,777". Every seed input gets the same seed.
	Seeds string `json:"seeds,omitempty"`
	Vary  []Axis `json:"vary,omitempty"`
}

// Input identifies an input of a node.
type Input struct {
	Node string `json:"node"`
	Name string `json:"input"`
}

// String returns NODE.INPUT.
func (in Input) String() string { return in.Node + "." + in.Name }

// Axis is a varied input and its values.
type Axis struct {
	Input
	Values []json.RawMessage `json:"values"`
}

// State is the state of a batch.
type State string

// States of a batch. A finished batch may have failed prompts.
const (
	StateRunning   State = "running"
	StatePaused    State = "paused"
	StateFinished  State = "finished"
	StateCancelled State = "cancelled"
)

// Status is a batch and its progress. The five counts add up to Total.
type Status struct {
	ID        string    `json:"id"`
	Name      string    `json:"name"`
	Client    string    `json:"client"`
	State     State     `json:"state"`
	Created   time.Time `json:"created"`
	Total     int       `json:"total"`
	Waiting   int       `json:"waiting"`
	Running   int       `json:"running"`
	Done      int       `json:"done"`
	Failed    int       `json:"failed"`
	Cancelled int       `json:"cancelled"`
	// Retries counts how often failed prompts were queued again.
	Retries int `json:"retries"`
	// ExpectedEnd is zero while there is no forecast.
	ExpectedEnd time.Time `json:"expected_end,omitzero"`
	// Problem says why prompts cannot be added to the queue or cannot advance, or why the coordinator has paused the batch.
	Problem string `json:"problem,omitempty"`
}

// Ended returns the number of prompts that have an outcome.
func (s Status) Ended() int { return s.Done + s.Failed + s.Cancelled }

// List is the response of GET /v1/batches. The newest batch is first.
type List struct {
	Batches []Status `json:"batches"`
}

// Outcome is the state of one prompt of a batch.
type Outcome string

// Outcomes of a prompt. A pending prompt waits or runs.
const (
	Pending   Outcome = "pending"
	Done      Outcome = "done"
	Failed    Outcome = "failed"
	Cancelled Outcome = "cancelled"
)

// Parameter is the value that a prompt has for one varied input. Name is NODE.INPUT or "seed".
type Parameter struct {
	Name  string          `json:"name"`
	Value json.RawMessage `json:"value"`
}

// File is an output file, with the names that ComfyUI's /view takes.
type File struct {
	Node      string `json:"node"`
	Name      string `json:"filename"`
	Subfolder string `json:"subfolder"`
	Type      string `json:"type"`
	// Digest is the SHA-256 of the content, in hexadecimal. It is empty if it is unknown.
	Digest string `json:"sha256,omitempty"`
	Size   int64  `json:"size,omitempty"` // in bytes; known if Digest is
}

// Output is the record of a prompt that ran.
type Output struct {
	PromptID string   `json:"prompt_id,omitempty"`
	Seconds  float64  `json:"seconds,omitempty"`
	Error    string   `json:"error,omitempty"`
	Files    []File   `json:"files,omitempty"`
	Texts    []string `json:"texts,omitempty"`
}

// Result is one variation and its outcome. Index counts from 0.
type Result struct {
	Index      int         `json:"index"`
	Outcome    Outcome     `json:"outcome"`
	Parameters []Parameter `json:"parameters"`
	Output
}

// MaxPageSize is the maximum number of results in a page.
const MaxPageSize = 200

// Page is the response of GET /v1/batches/{id}/results.
type Page struct {
	Total   int      `json:"total"`
	Results []Result `json:"results"`
}

// Upload is the body of POST /v1/batch-inputs. The response has only the name by which a workflow refers
// to the stored file.
type Upload struct {
	Name    string `json:"name"`
	Content []byte `json:"content,omitempty"`
}

// CodeNoWorker is the error code of a batch that cannot be validated until a worker has answered.
const CodeNoWorker = "no_worker_yet"
