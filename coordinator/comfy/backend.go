// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
)

// Backend runs whole prompts on ComfyUI workers. All methods may be called at once
// and, but for those with a context, return without waiting for a worker.
type Backend interface {
	Scheduler
	FileStore
	FileLocator
	HandlerRunner

	// ObjectInfo is the union over known workers of what GET /object_info lists,
	// by class, each as its worker gave it; changed is closed when it is no longer
	// that. The map is not written to by anyone.
	ObjectInfo() (classes map[string]json.RawMessage, changed <-chan struct{})
	// Replacements are the node classes that took the place of others on live workers,
	// by the old class.
	Replacements() map[string]Replacement
	// Check returns nil if a known worker could run p, even a busy or absent one. Otherwise it
	// returns a *NoWorkerError.
	Check(p *Prompt) error
	// Undescribed returns the registered workers that have never answered, and whether the node classes of any
	// worker are known.
	Undescribed() (names []string, isAnyKnown bool)
	// CheckSpace returns an error that matches blobstore.ErrFull while no prompt may start, because there is no
	// space for its results. Changed reports the end of that state.
	CheckSpace() error
	// Adopt reserves a worker, which need not be connected yet, for a run that an earlier Server
	// began. The lease's Run needs a Journal. It follows the prompt instead of submitting it.
	Adopt(worker string, checkpoint json.RawMessage) Lease
	// Changed is closed when a worker comes, goes or gets free after the call.
	Changed() <-chan struct{}
	// HasFile says whether View would find the file, as far as is known without
	// asking a worker.
	HasFile(f FileRef) bool
	// View is GET /view, wherever the file is. The caller closes the body.
	View(ctx context.Context, v View) (*http.Response, error)
	// Upload keeps a file on the coordinator; a worker gets it before a prompt that
	// names it. The answer has the name that it was stored under. An upload whose
	// place is outside the folder is ErrBadFile.
	Upload(ctx context.Context, u *Upload) (FileRef, error)
	// Get forwards a GET to a worker. The path of an API route has the prefix /api. If several
	// workers return lists, such as of models, the response is their union.
	Get(ctx context.Context, path string, query url.Values) (*http.Response, error)
	// Forward sends a request to the worker that it concerns. The caller closes the body. The error is a
	// *NoWorkerError if that worker is not connected.
	Forward(ctx context.Context, f *Forwarded) (*http.Response, error)
	// Free is POST /free to every worker; body is a JSON object.
	Free(ctx context.Context, body json.RawMessage) error
	// Stats is what GET /system_stats answers.
	Stats() SystemStats
}

// Lease is one worker held for one prompt.
type Lease interface {
	// Worker names the worker, for logs and errors.
	Worker() string
	// IsCut reports whether the prompt runs in parts on several workers.
	IsCut() bool
	// Run gives the worker the prompt and returns when it is done with it. Every
	// frame that the worker sends for the prompt goes to sink in order, the last
	// (execution_success, execution_error, execution_interrupted) too; status and
	// the executing frame with a null node are left out, as the front has its own.
	// nil: executed. *PromptError: refused or failed. ErrInterrupted.
	// ErrWorkerLost: the worker went, or never took the prompt; it is queued again.
	Run(ctx context.Context, sink Sink) error
	// Interrupt asks the worker to stop this prompt, and does not wait. It may be
	// called at any time between ReserveOn and Release, more than once, also before Run.
	Interrupt()
	Release()
}

// Sink gets a run's frames from one goroutine. Node ids and the prompt id in them
// are the front's. No method waits for a client.
type Sink interface {
	Text(m Message)
	// Binary takes a frame as it is on the socket: event, then its body, of which
	// events 1 and 4 (previews) are translated to what each client understands.
	// The sink may keep frame.
	Binary(frame []byte)
	// ReportStall takes the error for which the run waits for the blob store, or nil when it continues. It is safe
	// for concurrent use.
	ReportStall(err error)
}

// Message is a text frame, with type first: clients look at the first bytes.
type Message struct {
	Type string          `json:"type"`
	Data json.RawMessage `json:"data"`
	// IsContinued marks an "executed" message of a prompt that a node has queued. It adds to the node's earlier output.
	IsContinued bool `json:"-"`
	// Worker is the sender of a node pack's own message. It is empty in ComfyUI's messages about a prompt.
	Worker string `json:"-"`
	// OnDiscard may be nil. See Discard.
	OnDiscard func() `json:"-"`
}

// Discard reports that no client gets the message, so that its files need no download. A Sink calls it within Text.
func (m Message) Discard() {
	if m.OnDiscard != nil {
		m.OnDiscard()
	}
}

// Prompt is a validated prompt.
type Prompt struct {
	ID string
	// Graph is the prompt as a worker takes it: a JSON object of nodes in the
	// client's order, with values converted to their inputs' types.
	Graph json.RawMessage
	// Classes are the class types of its nodes, sorted, each once.
	Classes []string
	// Choices are the values of inputs that take one of a list, files among them.
	Choices []Choice
	// Outputs are the valid output nodes, which alone are to run: a worker gets
	// them as partial_execution_targets.
	Outputs []string
	// ExtraData is an object, for the worker: it may have keys of paid services
	// and is never logged or shown.
	ExtraData json.RawMessage
	// Assigned is AssignedWorkers of Graph. Without it the backend ignores assignments.
	Assigned []string
	// Handled are the node packs whose prompt handlers have run. The worker must not run those again.
	Handled []string `json:",omitzero"`
	// Owner is an opaque name. The results belong to it, and the inputs may. Empty means shared.
	Owner string `json:",omitzero"`
	// Bindings are the stored files that the prompt named when it was accepted. They are valid if IsBound.
	// The backend binds any other prompt when it runs it.
	Bindings []Binding `json:",omitzero"`
	IsBound  bool      `json:",omitzero"`
	// IsUnchecked marks a prompt that was accepted before any worker was known. It has no Classes, Choices or Outputs
	// until the dispatcher has validated it. Targets are its partial_execution_targets, or nil.
	IsUnchecked bool            `json:",omitzero"`
	Targets     json.RawMessage `json:",omitzero"`
}

// FileRef is a file as the API names it. Its Type is input, output or temp.
type FileRef struct {
	Name      string `json:"name"`
	Subfolder string `json:"subfolder"`
	Type      string `json:"type"`
}

// View is a GET /view whose names are checked.
type View struct {
	File  FileRef
	Query url.Values // as the client sent it: preview, channel and whatever else
	Range string     // the Range header, or ""
	// IsHead means that the body is not needed. Reading it to its end otherwise counts as a download.
	IsHead bool
}

// Upload is a file that a client sent.
type Upload struct {
	FileRef
	Overwrite bool
	// Owner is an opaque name, or empty for a shared file. An upload never replaces another owner's file.
	Owner string
	// Original is the file whose picture gets the alpha channel of Content
	// (POST /upload/mask), or nil.
	Original *FileRef
	Content  io.ReadSeeker // Size bytes, at their beginning; read before Upload returns
	Size     int64
}

// SystemStats is the answer of GET /system_stats; sizes are in bytes.
type SystemStats struct {
	System  SystemInfo    `json:"system"`
	Devices []DeviceStats `json:"devices"`
	// Features is the GET /features of the worker that System describes, or nil.
	Features json.RawMessage `json:"-"`
}

// SystemInfo is the part of SystemStats about a host.
type SystemInfo struct {
	OS                        string          `json:"os"`
	RAMTotal                  int64           `json:"ram_total"`
	RAMFree                   int64           `json:"ram_free"`
	ComfyUIVersion            string          `json:"comfyui_version"`
	RequiredFrontendVersion   string          `json:"required_frontend_version"`
	InstalledTemplatesVersion string          `json:"installed_templates_version"`
	RequiredTemplatesVersion  string          `json:"required_templates_version"`
	PackageVersions           json.RawMessage `json:"comfy_package_versions,omitempty"`
	PythonVersion             string          `json:"python_version"`
	PyTorchVersion            string          `json:"pytorch_version"`
	EmbeddedPython            bool            `json:"embedded_python"`
	DeployEnvironment         string          `json:"deploy_environment,omitempty"`
	Argv                      []string        `json:"argv"`
}

// DeviceStats is one device of SystemStats. Index is nil for a CPU.
type DeviceStats struct {
	Name           string `json:"name"`
	Type           string `json:"type"`
	Index          *int   `json:"index"`
	VRAMTotal      int64  `json:"vram_total"`
	VRAMFree       int64  `json:"vram_free"`
	TorchVRAMTotal int64  `json:"torch_vram_total"`
	TorchVRAMFree  int64  `json:"torch_vram_free"`
}

var (
	// ErrBusy means that a valid prompt cannot start now.
	ErrBusy = errors.New("all workers that can run the prompt are busy")
	// ErrPassedOn is an ErrBusy that holds only for this prompt: it has failed on the worker, and waits for another one.
	ErrPassedOn = fmt.Errorf("the prompt has failed on this worker: %w", ErrBusy)
	// ErrInterrupted is Run's when the worker stopped as asked.
	ErrInterrupted = errors.New("interrupted")
	// ErrWorkerLost is Run's when the worker went before it was done.
	ErrWorkerLost = errors.New("worker lost")
	// ErrWorkerFault is an ErrWorkerLost that the prompt has not caused, so it uses none of the prompt's attempts.
	ErrWorkerFault = fmt.Errorf("%w by no fault of the prompt", ErrWorkerLost)
	// ErrBadFile is a file name that leads out of its folder.
	ErrBadFile = errors.New("file name points outside its folder")
)

// NoWorkerError says that no worker that lives can run a prompt.
type NoWorkerError struct {
	Classes []string // node classes, or class.input=value, that no one worker has
	// Reason explains why the prompt cannot be split among several workers. It may be empty.
	Reason string
	// Ambiguity names a model file or a node's state that differs among the workers. The other fields are then empty.
	Ambiguity string
}

func (e *NoWorkerError) Error() string {
	if e.Ambiguity != "" {
		return e.Ambiguity
	}
	if e.Reason != "" {
		if len(e.Classes) == 0 {
			return e.Reason
		}
		return (&NoWorkerError{Classes: e.Classes}).Error() + ". The prompt cannot be split among workers: " + e.Reason
	}
	if len(e.Classes) == 0 {
		return "no ComfyUI worker is available; add one with `distorch comfy add URL`, or start one that `distorch comfy list` shows as unreachable"
	}
	return "no ComfyUI worker has " + strings.Join(e.Classes, ", ") + "; add one that does with `distorch comfy add URL`, or start one that `distorch comfy list` shows as unreachable"
}

// PromptError is a prompt that a worker refused or that failed in a node.
type PromptError struct {
	Node, NodeType string // where known
	Type           string // the exception's, or the error's that the worker answered with
	Message        string
	Traceback      []string
}

func (e *PromptError) Error() string {
	if e.Node == "" {
		return e.Message
	}
	return fmt.Sprintf("node %s (%s): %s", e.Node, e.NodeType, e.Message)
}
