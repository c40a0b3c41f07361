// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"

	"github.com/distorch/distorch/coordinator/comfy"
)

// distorch's node pack runs the other packs' prompt handlers when a prompt is accepted. The later submission names
// those packs, so that their handlers do not run again. See comfyui/farm/prompt_handlers.py.

// lackedHandlerControl is the missing item of a worker without distorch's node pack, if a prompt's handlers have run.
const lackedHandlerControl = "distorch's node pack (the prompt's handlers have already run)"

// handlerCall is a request to one worker.
type handlerCall struct {
	worker *worker
	needed []string // packs of the prompt that may have a handler there
	skip   []string // packs whose state another worker holds
}

// RunHandlers implements comfy.HandlerRunner. One call is enough, unless it fails or the prompt is split.
func (p *Pool) RunHandlers(ctx context.Context, pr *comfy.Prompt, request func() json.RawMessage) (all comfy.Handled, _ error) {
	calls, names := p.planHandlerCalls(pr)
	if len(calls) == 0 {
		return all, nil
	}
	all.Request = request()
	var done []string
	failures := map[string]error{} // by pack
	for _, call := range calls {
		if !slices.ContainsFunc(call.needed, func(pack string) bool { return !slices.Contains(done, pack) }) {
			continue
		}
		one, err := call.worker.api.runHandlers(ctx, all.Request, names.expand(slices.Concat(done, call.skip)))
		if err == nil {
			all.Request, all.Packs, all.Messages = one.Request, append(all.Packs, one.Packs...), append(all.Messages, one.Messages...)
			done = names.expand(slices.Concat(done, call.needed, one.Packs))
		} else if !isUndelivered(err) && !isRouteAbsent(err) {
			for _, pack := range call.needed {
				failures[pack] = fmt.Errorf("%w on worker %s: %w; send the prompt again", comfy.ErrHandlersUnavailable, call.worker.registration.Name, withoutURL(err))
			}
		}
	}
	for pack, err := range failures {
		if !slices.Contains(done, pack) {
			return comfy.Handled{}, err
		}
	}
	all.Messages = slices.DeleteFunc(all.Messages, func(m comfy.Message) bool {
		return m.Type == "status" || len(m.Data) == 0 || isPromptMessage(m.Type) || isWorkerMessage(m.Type)
	})
	return all, nil
}

// isRouteAbsent reports whether a request has failed because the worker lacks the route.
func isRouteAbsent(err error) bool {
	s, ok := errors.AsType[*statusError](err)
	return ok && (s.status == http.StatusNotFound || s.status == http.StatusMethodNotAllowed)
}

// planHandlerCalls returns a call for each connected worker that can run a handler of the prompt's packs. A handler
// may have state too, so the order does not depend on the prompt's models: the packs' homes come first, and then the
// workers by name. Only the workers of a prompt with assigned nodes precede them.
func (p *Pool) planHandlerCalls(pr *comfy.Prompt) (calls []handlerCall, names packNames) {
	d := &demand{Prompt: pr}
	isValid := len(pr.Classes) > 0
	if !isValid { // a handler may make it valid
		d.Prompt = &comfy.Prompt{Graph: pr.Graph}
		for _, n := range d.parsed().nodes {
			d.Classes = append(d.Classes, n.class)
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	names = p.unevenness().names
	for _, w := range p.liveWorkersLocked() {
		if needed := w.findHandlerPacks(d.Classes, names); len(needed) > 0 {
			calls = append(calls, handlerCall{worker: w, needed: needed})
		}
	}
	if len(calls) == 0 {
		return nil, nil
	}
	var able []*worker
	if isValid {
		able = p.findStartingWorkers(pr)
	}
	if len(able) > 0 && !slices.ContainsFunc(able, (*worker).hasOwnPack) {
		return nil, nil // those would run the handlers again
	}
	for i := range calls {
		call := &calls[i]
		for _, n := range p.findStatefulNodes(d) {
			if name := p.homeOf(n.pack); name != "" && name != call.worker.registration.Name {
				call.skip = append(call.skip, n.pack)
			}
		}
		call.needed = slices.DeleteFunc(call.needed, func(pack string) bool { return slices.Contains(call.skip, pack) })
	}
	preference := func(c handlerCall) []int {
		isHome := slices.ContainsFunc(c.needed, func(pack string) bool { return p.homeOf(pack) == c.worker.registration.Name })
		return []int{oneIf(len(pr.Assigned) > 0 && slices.Contains(able, c.worker)), oneIf(isHome)}
	}
	slices.SortStableFunc(calls, func(a, b handlerCall) int { return slices.Compare(preference(b), preference(a)) })
	return calls, names
}

// findStartingWorkers returns the connected workers on which a prompt can start, or else the absent ones. The lock is held.
func (p *Pool) findStartingWorkers(pr *comfy.Prompt) []*worker {
	for _, workers := range [][]*worker{p.liveWorkersLocked(), p.knownWorkersLocked()} {
		if able, _, err := p.findStart(pr, workers); err == nil {
			return able
		}
	}
	return nil
}

// checkHandlers returns an error if a split would hide other nodes from a prompt handler that has not run yet. A pack's
// node without any link, such as Global Seed, can act on them only through its handler. The pool's lock is held.
func (pl *planner) checkHandlers(workers []*worker) error {
	isLinked := map[string]bool{}
	for id, n := range pl.graph.nodes {
		for _, m := range n.inputs.Members() {
			if from, _, ok := parseLink(m.Value); ok {
				isLinked[id], isLinked[from] = true, true
			}
		}
	}
	names := pl.pool.unevenness().names
	for _, id := range pl.graph.ids {
		class := pl.graph.nodes[id].class
		isWithoutHandler := func(w *worker) bool {
			report, hasReport := w.stateReports[class]
			return hasReport && !report.HasPromptHandler
		}
		isPending := func(w *worker) bool {
			pack := names.translate(w.packOf(class))
			return pack != "" && pack != modelStatePack && !slices.Contains(pl.demand.Handled, pack)
		}
		if !isLinked[id] && slices.ContainsFunc(workers, isPending) && !slices.ContainsFunc(workers, isWithoutHandler) {
			return fmt.Errorf("node %s (%s) has no links and may change other nodes, so the prompt cannot be split among workers; "+
				"let one worker run all its nodes, or remove that node", id, class)
		}
	}
	return nil
}

// findHandlerPacks returns the packs of the classes that may have a handler which distorch's pack can run. A class
// without a report counts. The pool's lock is held.
func (w *worker) findHandlerPacks(classes []string, names packNames) (packs []string) {
	if !w.hasOwnPack() {
		return nil
	}
	for _, name := range classes {
		report, hasReport := w.stateReports[name]
		if hasReport && !report.HasPromptHandler {
			continue
		}
		if pack := names.translate(w.packOf(name)); pack != "" && pack != modelStatePack && !slices.Contains(packs, pack) {
			packs = append(packs, pack)
		}
	}
	return packs
}

// runHandlers runs the worker's prompt handlers on the body of a POST /prompt, except those of the packs in skip.
func (a api) runHandlers(ctx context.Context, request json.RawMessage, skip []string) (handled comfy.Handled, err error) {
	ctx, cancel := context.WithTimeout(ctx, submitTimeout)
	defer cancel()
	body := struct {
		Request json.RawMessage `json:"request"`
		Skip    []string        `json:"skip,omitempty"`
	}{request, skip}
	raw, err := a.read(ctx, http.MethodPost, "/api/distorch/prompt-handlers", nil, body, maxInfoBytes)
	if err == nil {
		err = json.Unmarshal(raw, &handled)
	}
	return handled, err
}
