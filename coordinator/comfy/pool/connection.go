// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/model/naming"
)

// noCluster is the only choice of the node pack's loader when it lists no model.
const noCluster = comfy.NoClusterChoice

// connectionProblem returns why a worker's node pack cannot use the cluster, and how to connect it. loader is the
// pack's loader as /object_info describes it. The result is empty if the pack is connected, or has not checked yet.
func connectionProblem(worker string, loader json.RawMessage) string {
	if problem := menuProblemOf(loader); problem == problemNone || problem == problemPending {
		return ""
	}
	return "its node pack is not connected to the cluster" + connectAdvice(worker)
}

// menuProblemOf returns why the pack's loader lists no model, or problemNone.
func menuProblemOf(loader json.RawMessage) (problem menuProblem) {
	info, _ := asObject(loader)
	eachInput(info, func(_, name string, spec json.RawMessage) {
		if choices, options := choicesOf(spec); name == modelInput && len(choices) == 1 {
			if only, _ := asText(choices[0]); only == noCluster {
				problem = menuProblem(options.Text(problemOption))
			}
		}
	})
	return problem
}

// needsLine reports whether a pack has no connection line, or one whose token is refused. Any
// other line is never replaced, because its cluster may only be down.
func needsLine(loader json.RawMessage) bool {
	problem := menuProblemOf(loader)
	return problem == problemNoLine || problem == problemRefusedLine
}

// sendLine gives a worker's node pack a connection line. The pack keeps it only if it works.
func sendLine(ctx context.Context, to api, connection func(context.Context) (string, error)) error {
	line, err := connection(ctx)
	if err == nil {
		err = to.connect(ctx, line)
	}
	if err != nil {
		return fmt.Errorf("cannot connect its node pack to the cluster: %w; the worker must reach a coordinator's --address", err)
	}
	return nil
}

// connectionLine returns the line for the node pack of a registered worker.
func (w *worker) connectionLine(ctx context.Context) (string, error) {
	if own := w.pool.cfg.WorkerConnection; own != nil {
		return own(ctx, w.registration)
	}
	return w.pool.cfg.Connection(ctx)
}

// connectRegistered connects the node pack of a registered worker, if it needs a line.
func (w *worker) connectRegistered(ctx context.Context) {
	p := w.pool
	p.mu.Lock()
	loader, isLineRefused := w.classes[p.cfg.Loader].raw, w.isLineRefused
	w.isLineRefused = false
	p.mu.Unlock()
	problem := ""
	if p.cfg.ConnectRegistered && !w.registration.Scaled && (isLineRefused || needsLine(loader)) {
		ctx, cancel := context.WithTimeout(ctx, 2*callTimeout)
		defer cancel()
		if err := sendLine(ctx, w.api, w.connectionLine); err != nil {
			problem = err.Error()
		} else {
			w.refetchClassesSoon()
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	w.connectProblem = problem
}

// isPackPending reports whether the worker's node pack is about to list the cluster's models.
func (w *worker) isPackPending() bool {
	w.pool.mu.Lock()
	defer w.pool.mu.Unlock()
	return menuProblemOf(w.classes[w.pool.cfg.Loader].raw) == problemPending
}

// ConnectPack connects the node pack of the ComfyUI at a URL to the cluster, unless it has a connection line of its
// own. It returns the remaining problem, or "".
func ConnectPack(ctx context.Context, worker, url string, connection func(context.Context) (string, error)) (problem string) {
	to, done := newProbe(ctx, url)
	defer done()
	loader, err := to.packLoader(ctx)
	if err == nil && loader != nil && !needsLine(loader) { // The first request makes the pack check its line again.
		loader, err = to.packLoader(ctx)
	}
	switch {
	case err != nil:
		return "" // the pool tries again
	case loader == nil:
		return "it has no distorch node pack, so it runs only its own models; `distorch comfy install DIR` on its machine installs one"
	case !needsLine(loader):
		return connectionProblem(worker, loader)
	}
	if err := sendLine(ctx, to, connection); err != nil {
		return err.Error()
	}
	return ""
}

// packLoader returns the pack's loader as /object_info describes it, or nil without a pack.
func (a api) packLoader(ctx context.Context) (json.RawMessage, error) {
	raw, err := a.read(ctx, http.MethodGet, "/api/object_info/"+DefaultLoader, nil, nil, maxInfoBytes)
	if err != nil {
		return nil, err
	}
	classes, _ := asObject(raw)
	loader, _ := classes.Get(DefaultLoader)
	return loader, nil
}

func connectAdvice(worker string) string {
	return fmt.Sprintf(": run `distorch token create --client %s`, and paste the line into that ComfyUI's settings under distorch", worker)
}

// packProblem is connectionProblem for a worker of the pool. It also notices a pack that is
// connected to another cluster. The lock is held.
func (p *Pool) packProblem(w *worker) string {
	pack := p.packLoaderOf(w)
	if pack == nil {
		return ""
	}
	if w.connectProblem != "" {
		return w.connectProblem
	}
	isListed := func(m offeredModel) bool {
		chosen, _ := p.chooseMenuEntry(pack.models, m)
		return chosen != ""
	}
	isEmpty := slices.Contains(pack.models, noCluster) || slices.Equal(pack.models, []string{naming.BuiltInDemo})
	if len(p.models) > 0 && !isEmpty && !slices.ContainsFunc(p.offeredModels(), isListed) {
		return "its node pack lists no model of this cluster; if it is connected to another one" + connectAdvice(w.registration.Name)
	}
	return connectionProblem(w.registration.Name, w.classes[p.cfg.Loader].raw)
}
