// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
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
	if n.Link == nil || w.downloadQuarantine(file, n) != nil {
		return 0
	}
	return min(w.uploadRate(file, content), n.Link.BytesPerSecond)
}

// uploadRate returns how fast all nodes with a file together can upload it, in bytes per second.
func (w *reconciler) uploadRate(file, content string) (rate float64) {
	for i := range w.nodes {
		n := &w.nodes[i]
		h := w.holderOf(file, n.ID)
		if n.Link != nil && !n.hasOtherProtocol() && h != nil && h.Sums != "" && (content == "" || h.Content == content) {
			rate += n.Link.BytesPerSecond
		}
	}
	return rate
}

// uploadSeconds returns how long the nodes with a plan's files take to upload them to all others at
// once.
func (w *reconciler) uploadSeconds(p *Plan, files []file) (seconds float64) {
	for _, f := range files {
		bytes := uint64(0)
		for _, s := range p.assignments() {
			if w.holderOf(f.id, s.Node) == nil {
				bytes += s.Forecast.LoadBytes
			}
		}
		if bytes > 0 {
			seconds += w.sizeFraction(f, files) * float64(bytes) / w.uploadRate(f.id, f.content)
		}
	}
	return seconds
}

// sizeFraction returns a file's fraction of the total size of all files.
func (w *reconciler) sizeFraction(f file, files []file) float64 {
	size := func(id string) float64 {
		if m := w.model[id]; m != nil && m.FileBytes > 0 {
			return float64(m.FileBytes)
		}
		return 1
	}
	sum := 0.0
	for _, other := range files {
		sum += size(other.id)
	}
	return size(f.id) / sum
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
			if o := w.reportedFailure(p, &s); o != nil && o.Ungiven != "" && !o.Lifted {
				w.quarantined[[2]string{s.Node, o.Ungiven}] = &Blame{Node: s.Node, Incarnation: s.Incarnation, Peer: o.Ungiven, Why: o.Message}
			}
		}
	}
}

// readSource returns how fast a node reads a deployment's weights, in bytes per second. copied means that it
// downloads a file from other nodes. ok is false if it lacks a file and cannot or must not download it.
func (w *reconciler) readSource(in *inputs, n *Node) (rate float64, copied, ok bool) {
	rate, copied = w.filesRate(in.weightFiles(), n)
	return rate, copied, (!copied || rate > 0 && !in.noDownloads) && !slices.Contains(in.copying, n.ID)
}

// readRate returns how fast a node reads a plan's weights, from its own files or from other nodes.
func (w *reconciler) readRate(p *Plan, n *Node) float64 {
	var files []file
	for _, id := range p.weightFiles() {
		files = append(files, file{id: id})
	}
	rate, _ := w.filesRate(files, n)
	return rate
}

// filesRate returns the mean rate at which a node reads files, in bytes per second, and whether it
// downloads any. The rate is 0 if it cannot get one.
func (w *reconciler) filesRate(files []file, n *Node) (rate float64, copied bool) {
	rate = n.Load
	seconds := 0.0 // per byte
	for _, f := range files {
		if rate = n.Load; w.holderOf(f.id, n.ID) == nil {
			if rate, copied = w.downloadRate(f.id, f.content, n), true; rate == 0 {
				return 0, true
			}
		}
		if rate > 0 {
			seconds += w.sizeFraction(f, files) / rate
		}
	}
	if copied && len(files) > 1 {
		rate = 1 / seconds
	}
	return rate, copied
}

// fitWithDownloads is fitInMemory, except that nodes without the model's file are used only if the download pays off.
func (w *reconciler) fitWithDownloads(out *Plan, in *inputs) (*placement.Plan, placement.Problem, error) {
	best, problem, err := w.fitInMemory(out, in)
	if err != nil || in.keep != nil || !w.needsDownload(out) {
		return best, problem, err
	}
	p, local := *out, *in
	local.withheld, local.noDownloads = newWithheldByForm(), true
	plan, localProblem, localErr := w.fitInMemory(&p, &local)
	if saved := (p.Forecast.Step - out.Forecast.Step) * copyPaybackSteps; localErr != nil || saved > out.Forecast.Load-p.Forecast.Load {
		return best, problem, nil
	}
	*out, *in = p, local
	return plan, localProblem, nil
}

// needsDownload reports whether a node of a plan lacks a file of its weights.
func (w *reconciler) needsDownload(p *Plan) bool {
	return slices.ContainsFunc(p.weightFiles(), func(id string) bool { return w.isDownloaded(p, id) })
}

// isDownloaded reports whether a node of a plan lacks a file.
func (w *reconciler) isDownloaded(p *Plan, file string) bool {
	return slices.ContainsFunc(p.assignments(), func(s Stage) bool { return w.holderOf(file, s.Node) == nil })
}

// downloadedContent returns the content hash that nodes without a file download. If several are on offer, it
// is the lowest.
func (w *reconciler) downloadedContent(file string) (content string) {
	for i := range w.nodes {
		if h := w.holderOf(file, w.nodes[i].ID); h != nil && h.Sums != "" && (content == "" || h.Content < content) {
			content = h.Content
		}
	}
	return content
}

// noDownloadReason returns why a node that lacks a file of the model is not used, or the zero reason
// if the download is not the reason.
func (w *reconciler) noDownloadReason(in *inputs, n *Node) (r placement.Reason) {
	if slices.Contains(in.copying, n.ID) && slices.Contains(w.localStartOf(in.spec).stalled, n.ID) {
		return placement.Reason{Kind: placement.ReasonNoFile, Detail: "its background copy of the files has failed or cannot start; `distorch models copies` shows failures, and `distorch models fetch` copies a file"}
	}
	if slices.Contains(in.copying, n.ID) {
		return placement.Reason{Kind: placement.ReasonNoFile, Detail: "it can help when its background copy of the files is complete; `distorch models copies` shows the progress"}
	}
	for _, f := range in.weightFiles() {
		r = cmp.Or(r, w.missingFileReason(in, f, n))
	}
	return r
}

// missingFileReason is noDownloadReason for one file.
func (w *reconciler) missingFileReason(in *inputs, f file, n *Node) (r placement.Reason) {
	if w.holderOf(f.id, n.ID) != nil || n.Link == nil {
		return r
	}
	if w.downloadRate(f.id, f.content, n) > 0 {
		if in.noDownloads {
			r = placement.Reason{Kind: placement.ReasonNoFile, Detail: "it has no file of " + f.name + ", and copying it there takes longer than it would save"}
		}
		return r
	}
	if b := w.downloadQuarantine(f.id, n); b != nil {
		detail := fmt.Sprintf("it has no file of %s, and could not copy it: %s; that is tried again in a while, or now by `distorch models fetch %s`", f.name, b.Why, n.Name)
		return placement.Reason{Kind: placement.ReasonNoFile, Detail: detail}
	}
	held := false
	for i := range w.nodes {
		h := w.holderOf(f.id, w.nodes[i].ID)
		held = held || h != nil
		if h != nil && h.Sums == "" {
			detail := fmt.Sprintf("it has no file of %s, and copies that of %s once it has been read whole there; `distorch models verify` does it now", f.name, w.nodes[i].Name)
			return placement.Reason{Kind: placement.ReasonNoFile, Detail: detail}
		}
	}
	if !held {
		return placement.Reason{Kind: placement.ReasonNoFile, Detail: "it has no file of " + f.name + ", and no node is there that has one; start one that does"}
	}
	return r
}

// downloadNote describes which nodes of a plan download its files.
func (w *reconciler) downloadNote(p *Plan) (notes []string) {
	for _, id := range p.weightFiles() {
		var names []string
		for _, s := range p.assignments() {
			if w.holderOf(id, s.Node) == nil && !slices.Contains(names, s.Name) {
				names = append(names, s.Name)
			}
		}
		if len(names) > 0 {
			notes = append(notes, fmt.Sprintf("%s: no file of %s there; the blocks are copied from nodes that have it, and the load time includes that", strings.Join(names, ", "), w.fileName(id)))
		}
	}
	return notes
}

// correctLossOfOnlyCopy corrects the forecast for the loss of the only node that has one of the model's
// files. Other nodes cannot download the file then.
func (w *reconciler) correctLossOfOnlyCopy(in *inputs, losses []placement.Loss) {
	for i := range losses {
		l := &losses[i]
		for _, f := range in.weightFiles() {
			others := slices.ContainsFunc(w.nodes, func(n Node) bool { return n.ID != string(l.Node) && w.holderOf(f.id, n.ID) != nil })
			if l.Continues && !others {
				l.Continues, l.StepSeconds = false, 0
				l.Why = "no other node has a file of " + f.name + "; `distorch models fetch` copies it to one"
			}
		}
	}
}
