// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/placement"
)

// ClassRecorded ends the numerics class of a recorded deployment. Its output differs from that of
// the same model's hand-written graph.
const ClassRecorded = "/recorded"

// PartDiffusion is the only part of a workflow that may also have a hand-written graph.
const PartDiffusion = "diffusion"

// Recorded describes a deployment whose blocks come from recorded graphs.
type Recorded struct {
	Part   string // of a workflow: diffusion, text_encoder, vae and so on
	Files  []RecordedFile
	Blocks []byte // the encoded block table
	Model  *Model // built from the table; nil in a stored plan
	// Ignored lists the settings that were removed from the spec, such as "split tokens".
	Ignored []string
}

// RecordedFile is a file whose weights recorded graphs read.
type RecordedFile struct {
	ID, Name string
	Brought  bool   // uploaded by a client; coordinators serve it to every node
	Content  string // in a plan: the required content hash; empty: any
}

// modelOf returns the model that a deployment runs, without LoRAs, or nil if its file is unknown.
func (w *reconciler) modelOf(spec *Spec) *Model {
	file := w.model[spec.Model]
	if file != nil && spec.Causal {
		return file.AsCausal()
	}
	if spec.Recorded == nil {
		return file
	}
	m := *spec.Recorded.Model
	if m.ID = spec.Model; file != nil {
		m.Name, m.PrefersInt8Attention = file.Name, file.PrefersInt8Attention
	} else if len(spec.Recorded.Files) > 0 { // an upload has no record
		m.Name = spec.Recorded.Files[0].Name
	}
	return &m
}

// weightFiles returns the ids of the files in nodes' folders that hold a model's weights. r may be nil.
func (r *Recorded) weightFiles(model string) (ids []string) {
	if r == nil {
		return []string{model}
	}
	for _, f := range r.Files {
		if !f.Brought {
			ids = append(ids, f.ID)
		}
	}
	return ids
}

func (s *Spec) weightFiles() []string { return s.Recorded.weightFiles(s.Model) }
func (p *Plan) weightFiles() []string { return p.Recorded.weightFiles(p.Model) }

// recordedWithContents returns the recorded model of a spec with the contents that a plan reads, or nil.
func (w *reconciler) recordedWithContents(p *Plan, in *inputs) *Recorded {
	if in.spec.Recorded == nil {
		return nil
	}
	out := *in.spec.Recorded
	out.Files = slices.Clone(out.Files)
	for _, f := range in.weightFiles() {
		if i := slices.IndexFunc(out.Files, func(r RecordedFile) bool { return r.ID == f.id }); i >= 0 {
			out.Files[i].Content = w.plannedContent(p, f)
		}
	}
	return &out
}

// checkRecording returns an error if a device cannot compute the model's recorded graphs.
func (in *inputs) checkRecording(d *Device) error {
	switch {
	case d.RecordingVersion >= in.model.RecordingVersion:
		return nil
	case d.usesPyTorch():
		return errors.New("its engine does not read the format of this recorded model; install the same distorch as on ComfyUI's PC")
	case d.Simulated:
		return fmt.Errorf("the recorded model %s needs PyTorch, and this device is simulated", in.model.Name)
	}
	return fmt.Errorf("the recorded model %s needs PyTorch, and this device does not use it; install PyTorch there, and start the agent with DISTORCH_AGENT_ENGINE=torch to compute on its CPU", in.model.Name)
}

func (d *Device) usesPyTorch() bool {
	return slices.ContainsFunc(d.Classes, func(class string) bool { return strings.HasPrefix(class, "torch/") })
}

// recordingReason returns why no device of a node can compute the model's recorded graphs, or the
// zero reason.
func (in *inputs) recordingReason(n *Node) (why placement.Reason) {
	for i := range n.Devices {
		err := in.checkRecording(&n.Devices[i])
		if err == nil {
			return placement.Reason{}
		}
		if why.Kind == "" || n.Devices[i].usesPyTorch() {
			why = placement.Reason{Kind: placement.ReasonOps, Detail: fmt.Sprintf("device %s: %v", n.Devices[i].Name, err)}
		}
	}
	return why
}

// recordedNotes returns a note for each setting of a spec that a recorded model does not support.
func (s *Spec) recordedNotes() (notes []string) {
	if s.Recorded != nil {
		for _, setting := range s.Recorded.Ignored {
			notes = append(notes, setting+" is not used, because recorded models do not support it")
		}
	}
	return notes
}

// isOtherForm reports whether one deployment has the hand-written graph of a diffusion model and the
// other one its recorded graphs. Both would load the same weights.
func isOtherForm(a, b *Spec) bool {
	if a.Recorded == nil {
		a, b = b, a
	}
	return a.Model == b.Model && a.Recorded != nil && b.Recorded == nil && a.Recorded.Part == PartDiffusion
}

// isOtherFormOf reports whether an entry loads the weights of a deployment in the other form, and may do so on the
// same device.
func (w *reconciler) isOtherFormOf(e *entry, spec *Spec) bool {
	return slices.ContainsFunc(e.specs, func(s *Spec) bool { return isOtherForm(s, spec) && w.mayShareDevice(s, spec) })
}

// otherFormClaimed returns the name of a claimed cache entry that has an entry's weights in the
// other form, or "".
func (w *reconciler) otherFormClaimed(e *entry) string {
	for i := range w.specs {
		if s := &w.specs[i]; s.Cache != nil && s.Cache.ClaimedAt != 0 && w.isOtherFormOf(e, s) {
			return s.Name
		}
	}
	return ""
}

// otherFormWait returns why a cache entry must wait for runs on its other form to end, or nil.
func (w *reconciler) otherFormWait(spec *Spec) *Eviction {
	for _, e := range w.loadedEntries(spec) {
		if spec.Cache != nil && e.isBusy() && w.isOtherFormOf(e, spec) {
			reason := fmt.Sprintf("deployment %s has the same weights and is in use by %s", e.name(), describeClients(e.use().Clients))
			return &Eviction{Waiting: true, Reason: reason, BlockedBy: []string{e.name()}}
		}
	}
	return nil
}

// graphRefusal returns the reason for which a node refused a plan's recorded graph, or the zero cause. Other nodes
// would refuse it too, so the plan is not replaced.
func (w *reconciler) graphRefusal(p *Plan) cause {
	for _, s := range p.assignments() {
		if o := w.observed[[2]string{p.Deployment, s.Node}]; o != nil && o.Refused && o.DeploymentID == p.DeploymentID && o.Epoch == p.Epoch {
			return cause{class: event.CauseFailed, node: s.Name, text: "node " + s.Name + " refused its graph: " + o.Message}
		}
	}
	return cause{}
}
