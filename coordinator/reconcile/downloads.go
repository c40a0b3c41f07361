// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/placement"
)

// copyPaybackSteps is the number of steps, about 50 images, within which copying weights to a node
// without the file must pay off.
const copyPaybackSteps = 1000

// downloadRate returns how fast a node without a file can download it from other nodes, in bytes
// per second, or 0 if it cannot. An empty content accepts any.
func (w *reconciler) downloadRate(file, content string, n *Node) float64 {
	if !n.Copies || n.Link == nil || w.downloadQuarantine(file, n) != nil {
		return 0
	}
	return min(w.uploadRate(file, content), n.Link.BytesPerSecond)
}

// uploadRate returns how fast all nodes with a file together can upload it, in bytes per second.
func (w *reconciler) uploadRate(file, content string) (rate float64) {
	for i := range w.nodes {
		n := &w.nodes[i]
		h := w.holder(file, n.ID)
		if n.Link != nil && h != nil && h.Sums != "" && (content == "" || h.Content == content) {
			rate += n.Link.BytesPerSecond
		}
	}
	return rate
}

// uploadSeconds returns how long the nodes with a plan's model take to upload it to all others at
// once.
func (w *reconciler) uploadSeconds(p *Plan, content string) float64 {
	bytes := uint64(0)
	for _, s := range p.assignments() {
		if w.holder(p.Model, s.Node) == nil {
			bytes += s.Forecast.LoadBytes
		}
	}
	if bytes == 0 {
		return 0
	}
	return float64(bytes) / w.uploadRate(p.Model, content)
}

// downloadQuarantine returns the quarantine that blocks a node's download of a model or LoRA, or
// nil.
func (w *reconciler) downloadQuarantine(file string, n *Node) *Blame {
	return w.subjectQuarantine(n, file)
}

// blockDownloads treats the failed downloads of the plans' nodes as quarantined already, because
// their records appear only with the next plan.
func (w *reconciler) blockDownloads() {
	for _, p := range w.stored {
		for _, s := range p.assignments() {
			if o := w.failure(p, &s); o != nil && o.Ungiven != "" && !o.Lifted {
				w.quarantined[[2]string{s.Node, o.Ungiven}] = &Blame{Node: s.Node, Incarnation: s.Incarnation, Peer: o.Ungiven, Why: o.Message}
			}
		}
	}
}

// readSource returns how fast a node reads a deployment's model. With copied, it downloads the
// model from other nodes. If it can do neither, ok is false.
func (w *reconciler) readSource(in *inputs, n *Node) (rate float64, copied, ok bool) {
	if w.holder(in.model.ID, n.ID) != nil {
		return n.Load, false, true
	}
	rate = w.downloadRate(in.model.ID, in.files[0].content, n)
	return rate, true, rate > 0 && !in.near
}

// readRate returns how fast a node reads a model, from its own file or from other nodes.
func (w *reconciler) readRate(model string, n *Node) float64 {
	if w.holder(model, n.ID) != nil {
		return n.Load
	}
	return w.downloadRate(model, "", n)
}

// fitWithDownloads is fit, except that nodes without the model's file are used only if the download
// pays off.
func (w *reconciler) fitWithDownloads(out *Plan, in *inputs) (*placement.Plan, placement.Problem, error) {
	best, problem, err := w.fit(out, in)
	if err != nil || in.keep != nil || !w.needsDownload(out) {
		return best, problem, err
	}
	p, near := *out, *in
	near.cuts, near.near = newWithheldByForm(), true
	plan, own, nearErr := w.fit(&p, &near)
	if saved := (p.Forecast.Step - out.Forecast.Step) * copyPaybackSteps; nearErr != nil || saved > out.Forecast.Load-p.Forecast.Load {
		return best, problem, nil
	}
	*out, *in = p, near
	return plan, own, nil
}

// needsDownload reports whether a node of a plan lacks the model's file.
func (w *reconciler) needsDownload(p *Plan) bool {
	for _, s := range p.assignments() {
		if w.holder(p.Model, s.Node) == nil {
			return true
		}
	}
	return false
}

// downloadedContent returns the content of a model that nodes without the file download. Among
// several it is the lowest.
func (w *reconciler) downloadedContent(file string) (content string) {
	for i := range w.nodes {
		if h := w.holder(file, w.nodes[i].ID); h != nil && h.Sums != "" && (content == "" || h.Content < content) {
			content = h.Content
		}
	}
	return content
}

// noDownloadReason returns why a node without the model's file is not used although others have it,
// or "" if the download is not the reason.
func (w *reconciler) noDownloadReason(in *inputs, n *Node) (r placement.Reason) {
	if w.holder(in.model.ID, n.ID) != nil || !n.Copies || n.Link == nil {
		return r
	}
	if w.downloadRate(in.model.ID, in.files[0].content, n) > 0 {
		if in.near {
			r = placement.Reason{Kind: placement.ReasonNoFile, Detail: "it has no file of " + in.model.Name + ", and copying it there takes longer than it would save"}
		}
		return r
	}
	if b := w.downloadQuarantine(in.model.ID, n); b != nil {
		detail := fmt.Sprintf("it has no file of %s, and could not copy it: %s; that is tried again in a while, or now by `distorch models fetch %s`", in.model.Name, b.Why, n.Name)
		return placement.Reason{Kind: placement.ReasonNoFile, Detail: detail}
	}
	held := false
	for i := range w.nodes {
		h := w.holder(in.model.ID, w.nodes[i].ID)
		held = held || h != nil
		if h != nil && h.Sums == "" && w.nodes[i].Copies {
			detail := fmt.Sprintf("it has no file of %s, and copies that of %s once it has been read whole there; `distorch models verify` does it now", in.model.Name, w.nodes[i].Name)
			return placement.Reason{Kind: placement.ReasonNoFile, Detail: detail}
		}
	}
	if !held {
		return placement.Reason{Kind: placement.ReasonNoFile, Detail: "it has no file of " + in.model.Name + ", and no node is there that has one; start one that does"}
	}
	return r
}

// downloadNote describes which nodes of a plan download the model.
func (w *reconciler) downloadNote(p *Plan) []string {
	var names []string
	for _, s := range p.assignments() {
		if w.holder(p.Model, s.Node) == nil && !slices.Contains(names, s.Name) {
			names = append(names, s.Name)
		}
	}
	if len(names) == 0 {
		return nil
	}
	return []string{fmt.Sprintf("%s: no file of %s there; the blocks are copied from nodes that have it, which loading counts", strings.Join(names, ", "), p.ModelName)}
}

// lastFile corrects what is said of the loss of the only node with the model's file:
// others cannot copy it then.
func (w *reconciler) lastFile(in *inputs, losses []placement.Loss) {
	for i := range losses {
		l := &losses[i]
		others := slices.ContainsFunc(w.nodes, func(n Node) bool { return n.ID != string(l.Node) && w.holder(in.model.ID, n.ID) != nil })
		if l.Continues && !others {
			l.Continues, l.StepSeconds = false, 0
			l.Why = "no other node has a file of " + in.model.Name + "; `distorch models fetch` copies it to one"
		}
	}
}
