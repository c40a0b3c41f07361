// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package diagnose holds the checks of `distorch doctor`. It reports a node's problems, such as
// why a GPU is unused, with the command that fixes each.
//
// The package is pure. agent/examine collects the Facts, and the same Facts always give the same
// Findings in the same order. The agent, agent/examine and the commands import it.
package diagnose

import (
	"cmp"
	"slices"
	"time"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/internal/base/firewall"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/problems"
	"github.com/distorch/distorch/model/tensor"
)

// Facts describes one machine. Unknown values are zero.
type Facts struct {
	nodename.On                   // its name in the cluster, or else the host name
	Time        time.Time         `json:"time"`
	Platform    string            `json:"platform"`            // linux/amd64
	OS          string            `json:"os,omitempty"`        // ID of /etc/os-release: ubuntu
	Container   string            `json:"container,omitempty"` // docker, podman, kubernetes, lxc
	WSL         bool              `json:"wsl,omitempty"`
	Version     string            `json:"version"`
	Address     string            `json:"address,omitempty"` // where peers dial its agent
	NVML        bool              `json:"nvml_in_build"`
	Engine      string            `json:"engine"`                // agent.engine
	Environment map[string]string `json:"environment,omitempty"` // the variables of Variables that are set
	Cards       device.Inventory  `json:"cards"`
	Torch       *Torch            `json:"torch,omitempty"` // nil if PyTorch was not probed
	RAM         RAM               `json:"ram"`
	Folders     []Folder          `json:"folders"`
	Data        Disk              `json:"data"`
	Certificate Certificate       `json:"certificate,omitzero"`
	Peers       []Peer            `json:"peers,omitempty"`
	RDMA        RDMA              `json:"rdma,omitzero"`
	Off         []string          `json:"off,omitempty"`   // devices that agent.devices turns off
	Agent       *Agent            `json:"agent,omitempty"` // nil: no running agent collected the facts
	Kernels     []KernelTrial     `json:"kernels,omitempty"`

	Firewall     *firewall.State `json:"firewall,omitempty"`      // nil: the system is not Windows
	SleepSeconds float64         `json:"sleep_seconds,omitempty"` // idle time until the PC sleeps; 0: never or unknown
}

// Torch describes the PyTorch of one Python installation.
type Torch struct {
	Python  string        `json:"python,omitempty"`
	Version string        `json:"version,omitempty"`
	Runtime string        `json:"runtime,omitempty"` // cu130, rocm6.4, xpu, cpu
	Archs   []string      `json:"archs,omitempty"`   // sm_80, gfx1100
	Devices []TorchDevice `json:"devices,omitempty"`
	Problem Problem       `json:"problem,omitempty"`
	Error   string        `json:"error,omitempty"` // the probe's error message
}

// Problem is the reason why a PyTorch installation cannot be used.
type Problem string

// Values of Problem.
const (
	TorchAbsent Problem = "absent"
	TorchBroken Problem = "does not load"
	TorchTooOld Problem = "too old"
	TorchFailed Problem = "failed"
)

// TorchDevice is a device as PyTorch sees it.
type TorchDevice struct {
	ID    string `json:"id"`   // cuda:0
	Kind  string `json:"kind"` // cuda, rocm, xpu, mps, cpu
	Model string `json:"model,omitempty"`
	UUID  string `json:"uuid,omitempty"`
	Arch  string `json:"arch,omitempty"`
	Lacks bool   `json:"lacks,omitempty"` // this PyTorch has no code for it
	// BF16Via is the dtype in which it multiplies bf16 values. It is empty if it has bf16 units.
	BF16Via string `json:"bf16_via,omitempty"`
}

// RAM describes the machine's memory and the agent's configured share of it.
type RAM struct {
	Total     tensor.Bytes `json:"total_bytes"` // or the control group's limit
	Available tensor.Bytes `json:"available_bytes"`
	Asked     tensor.Bytes `json:"asked_bytes,omitempty"`   // agent.memory
	Reserve   tensor.Bytes `json:"reserve_bytes,omitempty"` // agent.reserve
	// Uncommittable is free RAM beyond Available, which Windows cannot allocate because its page file is too small.
	Uncommittable tensor.Bytes `json:"uncommittable_bytes,omitempty"`
	// Running is true if an agent already holds its memory, which Available then excludes.
	Running bool   `json:"running,omitempty"`
	Error   string `json:"error,omitempty"`
}

// Folder describes one folder of models.dirs, or a ComfyUI installation with its extra model paths.
type Folder struct {
	Path        string    `json:"path"`
	ComfyUI     bool      `json:"comfyui,omitempty"`
	Error       string    `json:"error,omitempty"`
	Missing     bool      `json:"missing,omitempty"`
	Denied      bool      `json:"denied,omitempty"`
	Checkpoints int       `json:"checkpoints"`
	Skipped     []Skipped `json:"skipped,omitempty"` // at most MaxSkipped
	Left        int       `json:"left,omitempty"`    // the number of skipped files that are not listed
	Absent      []string  `json:"absent,omitempty"`  // missing folders that ComfyUI's extra_model_paths.yaml names
}

// MaxSkipped limits the skipped files that are listed for a folder.
const MaxSkipped = 20

// Skipped is a file that is not a model which this build can run.
type Skipped struct {
	Path    string `json:"path"`
	Reason  string `json:"reason"`
	Other   bool   `json:"other,omitempty"`   // a valid file of another kind, such as a VAE
	Growing bool   `json:"growing,omitempty"` // it is still being written
}

// Disk is the file system of a folder.
type Disk struct {
	Path  string       `json:"path"`
	Free  tensor.Bytes `json:"free_bytes"`
	Total tensor.Bytes `json:"total_bytes"`
	Error string       `json:"error,omitempty"`
}

// Certificate is the validity period of this node's certificate.
type Certificate struct {
	From  time.Time `json:"from"`
	Until time.Time `json:"until"`
}

// Peer is another node, with the result of dialling its advertised address.
type Peer struct {
	Name      string        `json:"name"`
	Address   string        `json:"address"`
	System    string        `json:"system,omitempty"` // selects the commands in fixes; see Facts.System
	Failure   Failure       `json:"failure,omitempty"`
	Error     string        `json:"error,omitempty"`
	RoundTrip time.Duration `json:"round_trip_nanoseconds,omitempty"` // includes connecting and the mutual TLS handshake
}

// Failure is the way in which dialling a peer failed.
type Failure string

// Values of Failure.
const (
	PeerRefused  Failure = "refused" // nothing listens there
	PeerSilent   Failure = "silent"  // the connection timed out
	PeerNoRoute  Failure = "no route"
	PeerNoName   Failure = "no such name"
	PeerIdentity Failure = "identity" // a different node or program answers
	PeerOther    Failure = "other"
)

// Severity is how serious a finding is.
type Severity string

// The severities, from worst to best.
const (
	Broken  Severity = "broken" // something cannot be used as it is
	Warning Severity = "warning"
	Note    Severity = "note" // good to know, nothing to fix
	OK      Severity = "ok"
)

func (s Severity) rank() int {
	return slices.Index([]Severity{Broken, Warning, Note, OK}, s)
}

// Known reports whether s is one of the defined severities.
func (s Severity) Known() bool { return s.rank() >= 0 }

// Names of the checks, in the order of their findings.
const (
	CheckCard    = "card"    // one GPU, and any problem that prevents its use
	CheckCards   = "cards"   // the machine's GPUs together
	CheckTorch   = "torch"   // the PyTorch that computes on GPUs
	CheckKernel  = "kernel"  // fused kernels, and why some are left out
	CheckMemory  = "memory"  // RAM
	CheckModels  = "models"  // folders with checkpoints
	CheckCopies  = "copies"  // model files, compared between nodes
	CheckDisk    = "disk"    // free space for the data directory
	CheckClock   = "clock"   // the clock and the certificate's validity period
	CheckPort    = "port"    // whether nodes reach each other
	CheckRDMA    = "rdma"    // InfiniBand and RoCE, between nodes
	CheckVersion = "version" // the nodes' versions
	CheckNode    = "node"    // whether a node is present and its agent is running

	CheckFirewall = "firewall" // Windows' rules and network profile
	CheckSleep    = "sleep"    // Windows' sleep timeout
)

// Checks returns the names of all checks, in order.
func Checks() []string {
	return []string{CheckCard, CheckCards, CheckTorch, CheckKernel, CheckMemory, CheckModels, CheckCopies, CheckDisk, CheckClock, CheckPort,
		CheckFirewall, CheckRDMA, CheckSleep, problems.CheckLink, problems.CheckAddress, problems.CheckFullGPU,
		problems.CheckPause, problems.CheckProtocol, CheckVersion, CheckNode}
}

// Finding is one line of a diagnosis.
type Finding struct {
	Severity Severity `json:"severity"`
	Check    string   `json:"check"`
	Subject  string   `json:"subject,omitempty"` // the GPU, folder or node that it is about
	Text     string   `json:"text"`
	Mend     string   `json:"mend,omitempty"`   // the fix: a command or a configuration change
	Unused   bool     `json:"unused,omitempty"` // this finding prevents the GPU's use
}

// Check runs all checks on one machine.
func Check(f Facts) []Finding {
	var out []Finding
	for _, g := range f.Cards.GPUs {
		out = append(out, checkGPU(f, g)...)
	}
	out = append(out, checkGPUs(f)...)
	out = append(out, torch(f)...)
	out = append(out, Kernels(f.Kernels)...)
	out = append(out, memory(f)...)
	out = append(out, models(f)...)
	out = append(out, disk(f)...)
	out = append(out, clock(f)...)
	out = append(out, ports(f)...)
	out = append(out, Firewall(f.Firewall, f.Address)...)
	out = append(out, rdma(f)...)
	out = append(out, checkSleep(f)...)
	return out
}

// Worst returns the worst severity among findings, or OK if there are none.
func Worst(findings []Finding) Severity {
	worst := OK
	for _, f := range findings {
		if f.Severity.rank() < worst.rank() {
			worst = f.Severity
		}
	}
	return worst
}

// Unused returns the finding that prevents a GPU's use, or false if there is none.
func Unused(f Facts, g device.GPU) (Finding, bool) {
	for _, finding := range checkGPU(f, g) {
		if finding.Unused {
			return finding, true
		}
	}
	return Finding{}, false
}

// subject returns a GPU's model name and PCI address, for Finding.Subject.
func subject(g device.GPU) string {
	if g.PCI == "" {
		return cmp.Or(g.Model, g.UUID)
	}
	return g.Model + " " + g.PCI
}
