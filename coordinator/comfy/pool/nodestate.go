// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy"
)

// A node has state if it depends on earlier prompts, or changes later ones. This file finds the nodes that may have
// state, and homes.go keeps them on one worker.

const (
	packModulePrefix = "custom_nodes."
	// websocketModule is the example pack that comes with ComfyUI. It has no state.
	websocketModule = packModulePrefix + "websocket_image_save"
	// modelStatePack stands for ComfyUI's own nodes that use the files in models/model_states. It is no folder's name.
	modelStatePack = "ComfyUI's chats and model states"
)

// stateReport is the node pack's finding for one class of another pack. See comfyui/farm/node_state.py.
type stateReport struct {
	// Cause completes "CLASS may have state, because". It is empty if the class has none.
	Cause string `json:"cause"`
	// IsExplainedByFile means that Cause does not apply to a node whose prompt supplies a file.
	IsExplainedByFile bool `json:"explained_by_file"`
	// OnlyWith, if it is not empty, limits Cause to the nodes that set one of these inputs.
	OnlyWith []string `json:"only_with"`
	// HasPromptHandler means that the class's pack has a prompt handler. See handlers.go.
	HasPromptHandler bool `json:"has_prompt_handler"`
}

func (r stateReport) isUnconditional() bool {
	return r.Cause != "" && !r.IsExplainedByFile && len(r.OnlyWith) == 0
}

// classState describes a class that may have state. All classes of one pack share their state.
type classState struct {
	stateReport
	pack string
}

// statefulNode is a node of a prompt that may have state.
type statefulNode struct {
	id, class string
	classState
}

// packOf returns the worker's name of the node pack that a class belongs to. It is empty for classes that are
// known to have no state. The pool's lock is held.
func (w *worker) packOf(className string) string {
	c := w.classes[className]
	name, isPack := strings.CutPrefix(c.module, packModulePrefix)
	switch {
	case c.module == "comfy_extras.nodes_chat" || c.module == "comfy_extras.nodes_model_state":
		return modelStatePack
	case !isPack || c.module == websocketModule || w.isOwnPack(className):
		return ""
	}
	return strings.ToLower(name) // Manager and git give one pack's folder different cases
}

// findStatefulClasses returns the classes that may have state. A class without any worker's report counts. The pool's
// lock is held.
func findStatefulClasses(workers []*worker, names packNames) map[string]classState {
	found, isReported := map[string]classState{}, map[string]bool{}
	for _, w := range workers {
		for name := range w.classes {
			pack := names.translate(w.packOf(name))
			report, hasReport := w.stateReports[name]
			earlier, isFound := found[name]
			switch {
			case pack == "":
			case pack == modelStatePack:
				found[name] = classState{stateReport{Cause: "it uses the files in models/model_states"}, pack}
			case hasReport && (!isReported[name] || earlier.Cause == "" || report.isUnconditional()):
				found[name], isReported[name] = classState{report, pack}, true
			case !isFound:
				found[name] = classState{stateReport{Cause: "no worker's distorch node pack has examined it (`distorch comfy install DIR`)"}, pack}
			}
		}
	}
	for name, c := range found {
		if c.Cause == "" {
			delete(found, name)
		}
	}
	return found
}

// findStatefulNodes returns the nodes of a demand that may have state, and caches them. A node that is assigned to
// a worker uses that worker's state, and is left out. The lock is held.
func (p *Pool) findStatefulNodes(d *demand) []statefulNode {
	if d.isStateKnown {
		return d.stateful
	}
	d.isStateKnown = true
	classes := p.unevenness().state
	if !slices.ContainsFunc(d.Classes, func(name string) bool { return classes[name].pack != "" }) {
		return nil
	}
	g := d.parsed()
	for _, id := range g.ids {
		state, ok := classes[g.nodes[id].class]
		isExempt := state.IsExplainedByFile && d.suppliesFile(id) || len(state.OnlyWith) > 0 && !slices.ContainsFunc(state.OnlyWith, g.nodes[id].sets)
		if ok && !isExempt && p.findAssignment(d, id) == "" {
			d.stateful = append(d.stateful, statefulNode{id, g.nodes[id].class, state})
		}
	}
	return d.stateful
}

// suppliesFile reports whether a node chooses an uploaded file or a model file.
func (d *demand) suppliesFile(id string) bool {
	return slices.ContainsFunc(d.Bindings, func(b comfy.Binding) bool { return b.Node == id }) ||
		slices.ContainsFunc(d.Choices, func(c comfy.Choice) bool { return c.Node == id && (c.File || isModelName(c.Value)) })
}

// fetchStateReports asks the worker's node pack which classes of other packs may have state. After a failure there
// are no reports, and the next refresh asks again.
func (w *worker) fetchStateReports(ctx context.Context, classes map[string]class) (reports map[string]stateReport) {
	if _, hasPack := classes[w.pool.cfg.Loader]; !hasPack {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	raw, err := w.api.read(ctx, http.MethodGet, "/api/distorch/node-state", nil, nil, maxResponseBytes)
	if err == nil {
		err = json.Unmarshal(raw, &reports)
	}
	if err != nil {
		w.log.Debug("cannot learn which node classes have state", "error", err)
		return nil
	}
	return reports
}

// retryStateReports repeats fetchStateReports after a failure, and for a new connection, because a pack may have changed.
func (w *worker) retryStateReports(ctx context.Context) {
	p := w.pool
	p.mu.Lock()
	classes, isKnown := w.classes, w.stateReports != nil && w.live
	p.mu.Unlock()
	if isKnown {
		return
	}
	if reports := w.fetchStateReports(ctx, classes); reports != nil {
		p.mu.Lock()
		defer p.mu.Unlock()
		w.stateReports = reports
		p.invalidateClasses()
		p.notify()
	}
}
