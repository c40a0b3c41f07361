// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package queueview defines the JSON that describes the prompt queue: the answers of /v1/prompts and
// /v1/queue, and the dashboard's live objects. coordinator/web/openapi.yaml documents the fields.
//
// The ComfyUI API imports it to write these types, and the HTTPS endpoint and the commands to read them.
package queueview

import (
	"errors"
	"time"
)

// ErrOff reports that no coordinator is configured to serve the queue.
var ErrOff = errors.New("the ComfyUI remote worker endpoint is off: no running coordinator has comfy.listen; restart one with --comfy-listen 127.0.0.1:8288")

// States of a Prompt. A finished prompt has an event.Outcome as its state.
const (
	Waiting   = "waiting"
	Running   = "running"
	Cancelled = "cancelled"
)

// Reasons why a prompt waits. The scheduler's forecast has further ones: see schedule.Reason.
const (
	ReasonNew         = "new"
	ReasonBusy        = "busy"
	ReasonNoWorker    = "no_worker"
	ReasonQueuePaused = "queue_paused"
	ReasonBatchPaused = "batch_paused"
	ReasonUnreadable  = "unreadable"
)

// Reasons why storage holds up a waiting or running prompt.
const (
	ReasonStorageFull        = "storage_full"
	ReasonStorageUnreachable = "storage_unreachable"
	ReasonStorageError       = "storage_error"
	ReasonEtcdUnavailable    = "etcd_unavailable"
)

// Expected is a forecast of when a prompt or a batch ends.
type Expected struct {
	End      time.Time `json:"end"`
	Earliest time.Time `json:"earliest"`
	Latest   time.Time `json:"latest"`
}

// Prompt describes one prompt.
type Prompt struct {
	ID     string `json:"id"`
	State  string `json:"state"`
	Client string `json:"client,omitempty"`
	Batch  string `json:"batch,omitempty"`
	// Parameters are the varied values of a batch's prompt. The seed is last.
	Parameters []Parameter `json:"parameters,omitempty"`
	// Position is 1 for the next waiting prompt, and 0 for a prompt that does not wait.
	Position int `json:"position,omitempty"`
	// Worker runs the prompt, or is expected to run it.
	Worker   string    `json:"worker,omitempty"`
	Created  time.Time `json:"created,omitzero"`
	Started  time.Time `json:"started,omitzero"`
	Expected *Expected `json:"expected,omitempty"` // nil: no forecast is possible
	Reason   string    `json:"reason,omitempty"`
	Why      string    `json:"why,omitempty"` // the reason or the failure, as a sentence
	Node     string    `json:"node,omitempty"`
	Step     int       `json:"step,omitempty"`
	Steps    int       `json:"steps,omitempty"`
	Previews int       `json:"previews,omitempty"` // received so far
	Attempts int       `json:"attempts,omitempty"` // workers lost with the prompt
}

// Parameter is a varied value for display. Text is a string because a seed does not fit into a
// JavaScript number. A long text is shortened.
type Parameter struct {
	Name string `json:"name"` // NODE.INPUT or "seed"
	Text string `json:"text"`
}

// Page is the answer of GET /v1/prompts.
type Page struct {
	Prompts []Prompt `json:"prompts"`
	Total   int      `json:"total"`          // prompts that match the filter
	Next    int      `json:"next,omitempty"` // offset of the next page; 0 on the last page
}

// States of a Worker.
const (
	WorkerIdle    = "idle"
	WorkerRunning = "running"
	WorkerForeign = "foreign" // runs prompts that were sent to it directly
	WorkerClosing = "closing"
	WorkerMissing = "missing"
)

// Worker describes one ComfyUI worker.
type Worker struct {
	Name    string   `json:"name"`
	State   string   `json:"state"`
	Device  string   `json:"device,omitempty"`
	Problem string   `json:"problem,omitempty"`
	Foreign int      `json:"foreign,omitempty"`
	Models  []string `json:"models,omitempty"` // files of its last prompt, while they are loaded
	Prompt  *Prompt  `json:"prompt,omitempty"`
}

// Share is one client's part of the queue.
type Share struct {
	Client  string  `json:"client"`
	Weight  float64 `json:"weight"`
	Waiting int     `json:"waiting"`
	Running int     `json:"running"`
	// Share is the client's fraction of the running prompts.
	Share    float64   `json:"share"`
	Expected *Expected `json:"expected,omitempty"` // of its last prompt
}

// Trouble is a problem of the queue, with its fix.
type Trouble struct {
	Level   string `json:"level"`
	What    string `json:"what"`
	Fix     string `json:"fix"`
	Command string `json:"command,omitempty"`
	// Code is the reason why prompts cannot advance, or empty. Prompts is their number.
	Code    string `json:"code,omitempty"`
	Prompts int    `json:"prompts,omitempty"`
}

// Summary describes the whole queue.
type Summary struct {
	// Available is false if no coordinator serves the queue.
	Available bool `json:"available"`
	// Off is true if the queue is unavailable because the ComfyUI API is not configured.
	Off      bool      `json:"off,omitempty"`
	Headline string    `json:"headline"`
	Paused   bool      `json:"paused"`
	Order    string    `json:"order,omitempty"`
	Waiting  int       `json:"waiting"`
	Running  int       `json:"running"`
	Expected *Expected `json:"expected,omitempty"` // of the last prompt
	Troubles []Trouble `json:"troubles"`
	Shares   []Share   `json:"shares"`
}

// Queue is the answer of GET /v1/queue.
type Queue struct {
	Time    time.Time `json:"time"` // on the dispatcher's clock, like all other times
	Summary Summary   `json:"summary"`
	Workers []Worker  `json:"workers"`
	Next    []Prompt  `json:"next"` // the first waiting prompts
}

// Routes lists path prefixes of node packs' routes, without /api.
type Routes struct {
	Allowed []string `json:"allowed"`
	Refused []string `json:"refused"` // within the last 10 minutes
}

// RouteChange is a request that changes the allowed prefixes. Deny also removes the longer prefixes below each of its own.
type RouteChange struct {
	Allow []string `json:"allow,omitempty"`
	Deny  []string `json:"deny,omitempty"`
}
