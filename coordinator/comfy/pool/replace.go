// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/internal/kernels"
)

// demand is a prompt whose graph is parsed lazily.
type demand struct {
	*comfy.Prompt
	graph *graph // empty if it cannot be read
	views map[*worker]*promptView
	node  string // the one node of the graph that is asked about; empty: all nodes

	stateful     []statefulNode // see findStatefulNodes
	isStateKnown bool
}

// parsed returns the graph, and parses it at the first call.
func (d *demand) parsed() *graph {
	if d.graph == nil {
		g, err := parseGraph(d.Graph)
		if err != nil {
			g = graph{}
		}
		d.graph, d.views = &g, map[*worker]*promptView{}
	}
	return d.graph
}

// isBound reports whether the prompt has recorded the content of the file that a choice names.
func (d *demand) isBound(c comfy.Choice) bool {
	return slices.ContainsFunc(d.Bindings, func(b comfy.Binding) bool { return b.Node == c.Node && b.Input == c.Input })
}

func (d *demand) view(p *Pool, w *worker) *promptView {
	if g := d.parsed(); d.views[w] == nil {
		d.views[w] = p.newPromptView(w, *g)
	}
	return d.views[w]
}

// replaceMode selects how loaders are replaced. A run starts with the first mode, and falls back to the later ones.
// Checkpoints store the numbers.
type replaceMode int

const (
	replaceWithPlacement    replaceMode = iota
	replaceWithoutPlacement             // ignore the loaders' placement settings
	replaceNothing                      // keep the client's loaders
)

// trigger returns the error that makes a run fall back to this mode.
func (mode replaceMode) trigger() error {
	if mode == replaceNothing {
		return errRefused
	}
	return errUnplaced
}

// loaderPlacement records where a loader's model runs.
type loaderPlacement struct {
	hasOwnFile   bool    // the worker has the file, and the loader's class or its stock class
	class        string  // the one of these two classes that the worker uses
	packClass    string  // a loader of recorded models that replaces the whole node; empty: the diffusion model's loader
	inputs       *object // of the node pack's loader; nil if the loader is not replaced
	hasPlacement bool    // inputs include the client's placement settings
	reason       string  // why the loader is not replaced although the cluster has the model
}

// isLoader reports whether nodes of a class can be replaced.
func isLoader(class string) bool {
	_, isModel := loaderOf(class)
	_, isPart := partLoaderOf(class)
	return isModel || isPart
}

// placeLoader decides where the models of a loader run. The lock is held.
func (p *Pool) placeLoader(v *promptView, id string) loaderPlacement {
	class := v.graph.nodes[id].class
	l, isPart := partLoaderOf(class)
	if _, isModel := loaderOf(class); !isModel {
		return p.placePart(v, id, l)
	}
	model := p.placeModel(v, id)
	if isPart && (model.inputs == nil || v.usesParts(id)) {
		if all := p.placePart(v, id, l); all.inputs != nil {
			return all
		}
	}
	return model
}

// placeModel decides where the diffusion model of a loader runs. The lock is held.
func (p *Pool) placeModel(v *promptView, id string) (out loaderPlacement) {
	w, n := v.worker, v.graph.nodes[id]
	l, _ := loaderOf(n.class)
	value := n.inputs.Text(l.input)
	file := "" // on the worker
	for _, class := range []string{n.class, l.base} {
		if c, exists := w.classes[class]; exists {
			in := c.inputs[l.input]
			listed := false
			if file, listed = in.findOption(value); listed {
				file = l.folder() + "/" + file
			}
			out.class, out.hasOwnFile = class, listed || in.options == nil
			break
		}
	}
	model, ok := p.resolveModel(w, l, value)
	if !ok || v.mode == replaceNothing {
		return out
	}
	if v.mode == replaceWithoutPlacement {
		l.suffix = ""
	}
	inputs, hasPlacement := p.loaderInputs(v.packLoader, model, l, n.inputs)
	if inputs == nil {
		return out
	}
	if class := v.refusedClass(id); class != "" {
		out.reason = fmt.Sprintf("the cluster has it, but %s %s, which only a worker with the file does: remove that node, or copy the file to a worker", class, refusalOf(class))
		return out
	}
	if !out.hasOwnFile && v.usesParts(id) {
		out.reason = "the cluster runs its MODEL, and CLIP and VAE need the file on a worker"
		return out
	}
	if file != "" {
		inputs.Set(insteadInput, quote(file))
	}
	if name := v.packLoader.findUndeclared(inputs); name != "" {
		out.reason = fmt.Sprintf("the cluster has it, but the worker's node pack lacks the input %s: run `distorch comfy install DIR` on its machine, and restart its ComfyUI", name)
		return out
	}
	out.inputs, out.hasPlacement = inputs, hasPlacement
	return out
}

// replaceLoaders returns the prompt with the node pack's loader for each model that the cluster has. A loader whose CLIP or
// VAE is used stays for these outputs, and an added node supplies the MODEL. File names get the worker's spelling.
func (p *Pool) replaceLoaders(w *worker, g graph, mode replaceMode) (graph, aliases) {
	p.mu.Lock()
	defer p.mu.Unlock()
	out, v := g.clone(), p.newPromptView(w, g)
	v.mode = mode
	a := aliases{added: map[string]string{}, classes: map[string]string{}, hasOwnFiles: true}
	addedFor := map[string]string{} // by the loader that stays for CLIP and VAE
	for _, id := range g.ids {
		n := g.nodes[id]
		if !isLoader(n.class) {
			w.matchSlashes(out.nodes[id])
			continue
		}
		at, slots := p.placeLoader(v, id), v.usedSlots(id)
		pack := node{class: cmp.Or(at.packClass, p.cfg.Loader), inputs: at.inputs}
		if at.inputs != nil {
			a.classes[id] = n.class
			a.usesPackLoader, a.hasOwnFiles, a.hasPlacement = true, a.hasOwnFiles && at.hasOwnFile, a.hasPlacement || at.hasPlacement
			if at.packClass != "" || !v.usesParts(id) {
				pack.original = n.original
				out.nodes[id] = pack
				continue
			}
		}
		if at.hasOwnFile && at.class != n.class {
			a.classes[id] = n.class
			out.nodes[id] = w.toStockLoader(n, at.class)
		}
		w.matchSlashes(out.nodes[id])
		if at.inputs != nil && slices.Contains(slots, 0) {
			name := id + "_distorch"
			for _, taken := out.nodes[name]; taken; _, taken = out.nodes[name] {
				name += "_"
			}
			out.ids = append(out.ids, name)
			out.nodes[name] = pack
			a.added[name], addedFor[id] = id, name
		}
	}
	out.relink(addedFor)
	return out, a
}

// toStockLoader converts a loader to its stock class, which has fewer inputs.
func (w *worker) toStockLoader(n node, class string) node {
	known := w.classes[class].inputs
	n.class = class
	n.inputs = n.inputs.Filter(func(name string) bool { _, ok := known[name]; return ok })
	return n
}

// relink moves the links from slot 0 of each loader to the node that was added for it.
func (g graph) relink(addedFor map[string]string) {
	if len(addedFor) == 0 {
		return
	}
	for _, n := range g.nodes {
		for _, m := range n.inputs.Members() {
			if source, slot, ok := parseLink(m.Value); ok && slot == 0 && addedFor[source] != "" {
				n.inputs.Set(m.Name, json.RawMessage("["+string(quote(addedFor[source]))+",0]"))
			}
		}
	}
}

// findOption returns the menu entry that equals a value, with either kind of slash.
func (in input) findOption(value string) (string, bool) {
	if in.options["s"+value] {
		return value, true
	}
	if !strings.ContainsAny(value, `/\`) {
		return "", false
	}
	for _, other := range []string{withSlashes(value), strings.ReplaceAll(value, "/", `\`)} {
		if in.options["s"+other] {
			return other, true
		}
	}
	return "", false
}

// matchSlashes rewrites a node's menu values with the worker's slashes.
func (w *worker) matchSlashes(n node) {
	inputs := w.classes[n.class].inputsOf(n)
	for _, m := range n.inputs.Members() {
		value, ok := asText(m.Value)
		if !ok || !strings.ContainsAny(value, `/\`) {
			continue
		}
		if other, ok := inputs[m.Name].findOption(value); ok && other != value {
			n.inputs.Set(m.Name, quote(other))
		}
	}
}

// The inputs of the node pack's loader that the pool sets.
const (
	modelInput      = "model" // a model's or a deployment's name
	virtualInput    = "virtual_vram_gb"
	allocationInput = "allocation"
	precisionInput  = "precision"
	kernelsInput    = "kernels"
	insteadInput    = "instead_of" // the worker's file; a model with other content is refused
)

// packLoaderOf describes a worker's version of the node pack's loader.
type packLoader struct {
	inputs   object          // the required ones, at their defaults
	models   []string        // that it lists
	declared map[string]bool // the names of all inputs, including hidden ones
}

// findUndeclared returns the first of the inputs that the loader lacks, or "". Users upgrade a worker's node pack
// separately, and ComfyUI drops an undeclared input silently, which could change the image.
func (l *packLoader) findUndeclared(inputs *object) string {
	for _, m := range inputs.Members() {
		if !l.declared[m.Name] {
			return m.Name
		}
	}
	return ""
}

// packLoaderOf returns the worker's version of the node pack's loader, or nil if it has none.
func (p *Pool) packLoaderOf(w *worker) *packLoader {
	c, ok := w.classes[p.cfg.Loader]
	if !ok {
		return nil
	}
	info, _ := asObject(c.raw)
	out := &packLoader{declared: map[string]bool{}}
	raw, _ := info.Get("input")
	groups, _ := asObject(raw)
	raw, _ = groups.Get("hidden")
	hidden, _ := asObject(raw)
	for _, m := range hidden.Members() {
		out.declared[m.Name] = true
	}
	eachInput(info, func(group, name string, spec json.RawMessage) {
		out.declared[name] = true
		choices, options := choicesOf(spec)
		switch value, ok := options.Get("default"); {
		case name == modelInput:
			out.inputs.Set(name, nil)
			for _, c := range choices {
				s, _ := asText(c)
				out.models = append(out.models, s)
			}
		case group != "required":
		case ok:
			out.inputs.Set(name, value)
		case len(choices) > 0:
			out.inputs.Set(name, choices[0])
		}
	})
	return out
}

// loaderInputs returns the inputs of the node pack's loader for a model, and whether they include the client's
// placement settings. An existing deployment keeps its own placement. The inputs are nil if the loader lists neither
// the model nor its deployment, because the worker is not connected to this cluster.
func (p *Pool) loaderInputs(pack *packLoader, model offeredModel, l loader, given *object) (out *object, hasPlacement bool) {
	if pack == nil {
		return nil, false
	}
	chosen, deployed := p.chooseMenuEntry(pack.models, model)
	if chosen == "" {
		return nil, false
	}
	if name := given.Text(l.input); model.mayMeanUnlisted(name) {
		chosen, deployed = name, false // The loader has the nodes search all their files for it.
	}
	allocation, virtual := "", 0.0
	if !deployed {
		allocation, virtual = l.placementSettings(given)
	}
	out = pack.inputs.Clone()
	for _, m := range out.Members() {
		switch {
		case m.Name == modelInput:
			out.Set(m.Name, quote(chosen))
		case m.Name == virtualInput && virtual > 0:
			out.Set(m.Name, toJSON(virtual))
		case m.Name == allocationInput && allocation != "":
			out.Set(m.Name, quote(allocation))
		}
	}
	if !deployed {
		out = out.Merge(p.precisionInputs(given)...)
	}
	return out, allocation != "" || virtual > 0
}

// precisionInputs returns the inputs of the node pack's loader that choose its kernels. A client's loader that asks
// for fp8 products gets them on the GPUs that have them.
func (p *Pool) precisionInputs(given *object) (out []member) {
	if p.cfg.Precision != "" && p.cfg.Precision != string(kernels.Exact) {
		out = append(out, field(precisionInput, quote(p.cfg.Precision)))
	}
	if given.Text("weight_dtype") == "fp8_e4m3fn_fast" {
		out = append(out, field(kernelsInput, quote(kernels.Set{kernels.FP8: kernels.UseFastest}.String())))
	}
	return out
}

// chooseMenuEntry returns the entry of the pack loader's menu for a model's deployment, or else for the model. It returns the
// model's id if the name is ambiguous.
func (p *Pool) chooseMenuEntry(choices []string, model offeredModel) (chosen string, deployed bool) {
	namesakes := 0
	for _, m := range p.models {
		if baseName(m.File) == baseName(model.File) {
			namesakes++
		}
	}
	for _, s := range choices {
		bare, isDeployment := strings.CutSuffix(s, " (deployment)")
		switch {
		case isDeployment && bare == model.Deployment:
			return s, true
		case isDeployment || baseName(s) != baseName(model.File):
		case (namesakes > 1 || chosen != "") && model.ID != "": // The menu also has files without a graph.
			chosen = model.ID
		case chosen == "":
			chosen = s
		}
	}
	return chosen, false
}

// offerModels adds the cluster's models to the menus of replaceable loaders, and adds the loaders that the cluster
// emulates. The lock is held.
func (p *Pool) offerModels() {
	names := map[bool][]json.RawMessage{} // by whether it is a GGUF
	for _, m := range p.offeredModels() {
		gguf := strings.HasSuffix(strings.ToLower(m.File), ".gguf")
		names[gguf] = append(names[gguf], quote(m.name))
	}
	for _, base := range []string{unetLoader, ggufLoader, ggufAdvanced, checkpointLoader, partsLoader} {
		gguf := base == ggufLoader || base == ggufAdvanced
		for _, kind := range []string{"", suffixMultiGPU, suffixDisTorch2, suffixDisTorch} {
			class := base + kind
			l, ok := loaderOf(class)
			if !ok {
				continue
			}
			raw, exists := p.info[class]
			switch {
			case exists && l.base != checkpointLoader:
				p.info[class] = withExtraChoices(raw, func(_, name string) []json.RawMessage {
					if name != l.input {
						return nil
					}
					return names[gguf]
				})
			case exists || kind == suffixDisTorch && !gguf, gguf && names[true] == nil, !gguf && p.info[l.base] == nil:
			default:
				p.info[class] = l.objectInfo(class, names[gguf], p.info[l.base])
			}
		}
	}
}
