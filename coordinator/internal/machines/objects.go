// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package machines builds the dashboard's objects of the kinds cluster, machine and link.
//
// Build is a pure function of the cluster's records and the agents' usage samples. An observer polls
// these inputs while a page is open. The coordinator and package web import this package.
package machines

import (
	"time"

	"github.com/distorch/distorch/coordinator/internal/live"
)

// States of a machine.
const (
	Ready        = "ready"
	Cordoned     = "cordoned"     // it gets no new stages
	Draining     = "draining"     // cordoned, and its stages are moved away
	Unresponsive = "unresponsive" // registered, but its agent does not answer
	Measuring    = "measuring"    // its agent has started and is calibrating
	Missing      = "missing"
)

// Cluster is the summary of all machines.
type Cluster struct {
	Headline     string         `json:"headline"`
	Troubles     []live.Trouble `json:"troubles"`
	Machines     int            `json:"machines"`
	Registered   int            `json:"registered"` // machines that are neither missing nor measuring
	Coordinators []Coordinator  `json:"coordinators"`
	LinkSummary  string         `json:"link_summary"`
	AllLinks     bool           `json:"all_links"`     // false: only links in use are published
	OmittedLinks int            `json:"omitted_links"` // in use, and beyond maxLinks
}

// Coordinator is one of the cluster's coordinators.
type Coordinator struct {
	Name      string `json:"name"`
	Version   string `json:"version"`
	Leader    bool   `json:"leader"`
	Reachable bool   `json:"reachable"`
}

// Machine is a node. One that is missing or measuring has only its name, id, address and state.
type Machine struct {
	Name        string            `json:"name"`
	ID          string            `json:"id"`
	State       string            `json:"state"`
	Since       time.Time         `json:"since,omitzero"` // when it went missing or began to measure
	Address     string            `json:"address,omitempty"`
	Version     string            `json:"version,omitempty"`
	Platform    string            `json:"platform,omitempty"`
	Engine      string            `json:"engine,omitempty"`
	Labels      map[string]string `json:"labels,omitempty"`
	Hardware    string            `json:"hardware,omitempty"` // "2 × RTX 4090", or "CPU only"
	NIC         float64           `json:"nic_bytes_per_second,omitempty"`
	Devices     []Device          `json:"devices"`
	UnusedGPUs  []UnusedGPU       `json:"unused_gpus"`
	RAM         *Memory           `json:"ram,omitempty"`
	ModelFiles  int               `json:"model_files"`
	Deployments []string          `json:"deployments"`         // with stages or offloaded blocks here
	Quarantines []string          `json:"quarantines"`         // reasons
	Condition   string            `json:"condition,omitempty"` // why it cannot help: see package problems
	Problems    []Finding         `json:"problems,omitempty"`
	// DirectJobs is no_comfyui, not_allowed, or accepted if any client may send jobs. It is empty while the machine is absent.
	DirectJobs string `json:"direct_jobs,omitempty"`
}

// Device is a GPU or the processor of a machine.
type Device struct {
	Name        string   `json:"name"`
	Model       string   `json:"model"`
	Kind        string   `json:"kind"`
	Simulated   bool     `json:"simulated,omitempty"`
	InRAM       bool     `json:"in_ram"`           // it computes in the machine's RAM
	Memory      *Memory  `json:"memory,omitempty"` // nil if InRAM
	FLOPS       float64  `json:"flops_per_second,omitempty"`
	Utilisation *float64 `json:"utilisation,omitempty"` // from 0 to 1; nil: unknown
	Deployments []string `json:"deployments"`           // that compute on it
	Child       *Child   `json:"child,omitempty"`
}

// Child is the process that computes a client's jobs on a device. The cluster knows nothing of their content.
type Child struct {
	Client    string `json:"client"`
	IsWorking bool   `json:"working"`
}

// UnusedGPU is a GPU that was detected or lost, and runs no stages.
type UnusedGPU struct {
	Name   string `json:"name"`
	Reason string `json:"reason"`
}

// Kinds of owner.
const (
	OwnerDeployment = "deployment"
	OwnerEvicted    = "evicted" // weights of an evicted deployment, kept in RAM or on the GPU
	OwnerDonated    = "donated" // blocks that a stage on another machine has offloaded
	OwnerLent       = "lent"    // left to ComfyUI or another borrower
	OwnerOthers     = "others"  // other programs
	OwnerAgent      = "agent"   // the agent's overhead, and buffers of no current plan
	OwnerReserve    = "reserve"
)

// Memory is a GPU's memory or a machine's RAM. The owners' bytes and Free add up to Total.
type Memory struct {
	Total  uint64  `json:"total_bytes"`
	Free   uint64  `json:"free_bytes"`
	Owners []Owner `json:"owners"`
	// Allocatable is the part that plans may use, as `distorch nodes` shows it. It is 0 for RAM that no CPU device uses.
	Allocatable uint64 `json:"allocatable_bytes,omitempty"`
}

// Owner is a part of a Memory. A deployment owns the larger of its planned and its used memory, as
// far as the other owners leave that much.
type Owner struct {
	Kind    string  `json:"kind"`
	Name    string  `json:"name,omitempty"` // of the deployment
	Bytes   uint64  `json:"bytes"`
	Planned uint64  `json:"planned_bytes,omitempty"`
	Used    *uint64 `json:"used_bytes,omitempty"` // nil: unknown

	// HasChild is set for OwnerOthers on a GPU with a child. The agent cannot tell the memory of the two apart.
	HasChild bool `json:"includes_child,omitempty"`
}

// Link is one direction of the network between two machines.
type Link struct {
	From        string   `json:"from"`
	To          string   `json:"to"`
	Rate        float64  `json:"bytes_per_second"` // 0: unknown
	Latency     float64  `json:"latency_seconds"`  // one way
	Measured    bool     `json:"measured"`         // in either direction; false: estimated from other links
	Deployments []string `json:"deployments"`      // that send over it
	Waits       []Wait   `json:"waits"`
}

// Wait is the part of a forward for which a deployment's plan is forecast to wait for a link.
type Wait struct {
	Deployment string  `json:"deployment"`
	Share      float64 `json:"share"`
}

// Finding is one result of `distorch doctor`.
type Finding struct {
	Severity string `json:"severity"` // broken, warning, note, ok
	Check    string `json:"check"`
	Machine  string `json:"machine,omitempty"` // empty: it is about the cluster
	Subject  string `json:"subject,omitempty"`
	Text     string `json:"text"`
	Fix      string `json:"fix,omitempty"`
}
