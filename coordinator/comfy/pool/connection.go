// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
)

// What the node pack's loader shows when it lists no model.
const (
	noCluster       = "(no cluster)" // its only choice
	noModelsTooltip = "the cluster has no models"
	noAnswerTooltip = "the cluster has not answered yet"
)

// connectionProblem says why a worker's node pack cannot use the cluster, and how to connect it.
// loader is the pack's loader as /object_info describes it. The result is empty if the pack is
// connected, or has not found out yet.
func connectionProblem(worker string, loader json.RawMessage) (problem string) {
	info, _ := asObject(loader)
	eachInput(info, func(_, name string, spec json.RawMessage) json.RawMessage {
		choices, options := choicesOf(spec)
		if name != modelInput || len(choices) != 1 {
			return spec
		}
		only, _ := asText(choices[0])
		reason := options.text("tooltip")
		if only == noCluster && !strings.HasPrefix(reason, noModelsTooltip) && !strings.HasPrefix(reason, noAnswerTooltip) {
			problem = "its node pack is not connected to the cluster" + connectAdvice(worker)
		}
		return spec
	})
	return problem
}

func connectAdvice(worker string) string {
	return fmt.Sprintf(": run `distorch token create --client %s`, and paste the line into that ComfyUI's settings under distorch", worker)
}

// packProblem is connectionProblem for a worker of the pool. It also notices a pack that is
// connected to another cluster. The lock is held.
func (p *Pool) packProblem(w *worker) string {
	ours := p.ourLoader(w)
	if ours == nil {
		return ""
	}
	isListed := func(m offered) bool {
		chosen, _ := p.choose(ours.models, m)
		return chosen != ""
	}
	if len(p.models) > 0 && !slices.Contains(ours.models, noCluster) && !slices.ContainsFunc(p.cluster(), isListed) {
		return "its node pack lists no model of this cluster; if it is connected to another one" + connectAdvice(w.registration.Name)
	}
	return connectionProblem(w.registration.Name, w.classes[p.cfg.Loader].raw)
}

// ProbePack returns why the node pack of the ComfyUI at a URL cannot use the cluster. The result
// is empty if it can, if there is no pack, or if the ComfyUI does not answer.
func ProbePack(ctx context.Context, worker, url string) string {
	t := newTransport()
	defer t.CloseIdleConnections()
	raw, err := (api{base: url, http: newClient(t)}).read(ctx, http.MethodGet, "/object_info/"+DefaultLoader, nil, nil, maxInfoBytes)
	if err != nil {
		return ""
	}
	classes, _ := asObject(raw)
	loader, _ := classes.at(DefaultLoader)
	return connectionProblem(worker, loader)
}
