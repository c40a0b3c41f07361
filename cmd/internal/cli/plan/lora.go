// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plan

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/base/home"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph/wire"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/header"
	"github.com/distorch/distorch/placement/report"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// completeModels returns the models of a spec, each with its LoRAs: the first one, and the second one of a pair.
func completeModels(cmd *cobra.Command, first planner.Model, spec *pb.DeploymentSpec) ([]planner.Model, error) {
	if first.Usual().IsRecorded && (spec.GetWith() != "" || len(spec.GetLoras()) > 0) {
		return nil, cmdutil.UsageError(fmt.Errorf("model %s is planned as a recorded model, without a pair or LoRAs: remove --with and --lora", spec.GetModel()))
	}
	if spec.GetCausal() {
		var err error
		if first, _, err = header.AsCausal(first, reconcile.Tables); err != nil {
			return nil, cmdutil.UsageError(err)
		}
	}
	if spec.GetWith() == "" {
		m, err := addLoRAs(first, spec.GetLoras())
		return []planner.Model{m}, err
	}
	params := asHeader(first).Params
	if params == nil || params.Traits().Experts == nil {
		return nil, cmdutil.UsageError(fmt.Errorf("model %s is not one of a pair: remove --with", spec.GetModel()))
	}
	experts, models := params.Traits().Experts, []planner.Model{first, first}
	var err error
	if !strings.EqualFold(spec.GetWith(), experts.Words[1]) {
		if models[1], err = findPlanModel(cmd, spec.GetWith()); err != nil {
			return nil, err
		}
		if models[1].Usual().IsRecorded {
			return nil, cmdutil.UsageError(fmt.Errorf("--with %s: it is not one of a pair; name the other half of the pair", spec.GetWith()))
		}
	}
	if other := asHeader(models[1]).Params; other.Arch() != params.Arch() {
		return nil, cmdutil.UsageError(fmt.Errorf("--with %s: it is a %s model and --model a %s model; name the other half of the pair", spec.GetWith(), other.Arch(), params.Arch()))
	}
	var names []string
	for _, l := range spec.GetLoras() {
		names = append(names, l.GetName())
	}
	for i := range models {
		own := slices.DeleteFunc(slices.Clone(spec.GetLoras()), func(l *pb.LoRA) bool { return experts.ForLoRA(l.GetName(), names) == 1-i })
		if models[i], err = addLoRAs(models[i], own); err != nil {
			return nil, err
		}
	}
	return models, nil
}

// asHeader returns a copy of a model as a header. A published model gets the header that its bf16 file would have.
func asHeader(m planner.Model) *header.Model {
	if h, ok := m.(*header.Model); ok {
		return new(*h)
	}
	p, _ := m.(*planner.Published)
	return header.FromPublished(p, reconcile.Tables)
}

// loraModel is a model with LoRAs.
type loraModel struct {
	*header.Model
	loras   []reconcile.LoRA
	files   map[string]*reconcile.Model // by id
	applied []reconcile.LoRA            // the LoRAs with their layers, once a table was made
}

// addLoRAs returns a model with LoRAs, whose files must be on this machine.
func addLoRAs(m planner.Model, loras []*pb.LoRA) (planner.Model, error) {
	if len(loras) == 0 {
		return m, nil
	}
	h := &loraModel{Model: asHeader(m), files: map[string]*reconcile.Model{}}
	h.ApplyLoRAs = h.apply
	for _, l := range loras {
		id, file, err := readLoRAHeader(home.Expand(l.GetName()))
		if err != nil {
			return nil, fmt.Errorf("--lora %s: %w", l.GetName(), err)
		}
		name := header.ShortName(l.GetName())
		h.files[id], h.LoRANames = &reconcile.Model{LoRA: file}, append(h.LoRANames, name)
		h.loras = append(h.loras, reconcile.LoRA{ID: id, Name: name, Mode: lora.Mode(l.GetMode()), Strength: l.GetStrength()})
	}
	return h, nil
}

func readLoRAHeader(path string) (id string, file *lora.File, err error) {
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() {
		return "", nil, cmdutil.UsageError(errors.New("no such file here; give its path (a name works only with a current coordinator, for a model that its nodes hold)"))
	}
	f, err := deployspec.OpenCheckpoint(path)
	if err != nil {
		return "", nil, err
	}
	defer f.Close()
	if id, err = f.QuickID(); err != nil {
		return "", nil, err
	}
	file, err = lora.Read(wire.LoRATensors(f), f.Metadata())
	return id, file, cmdutil.UsageError(err)
}

// apply returns the graph and the weights' dtypes with the model's LoRAs applied.
func (h *loraModel) apply(w header.Weights, compute placement.DType) (_ header.Weights, err error) {
	if h.Params == nil {
		return w, errors.New("this build does not know the model, so it cannot count LoRAs; install a newer distorch")
	}
	m := &reconcile.Model{Name: header.ShortName(h.Path), Graph: w.Graph, Stored: w.Stored, Arch: h.Params.Arch()}
	if m.Params, err = arch.HyperParameters(h.Params); err != nil {
		return w, err
	}
	m, h.applied, _, err = reconcile.WithLoRAs(m, func(id string) *reconcile.Model { return h.files[id] }, h.loras, string(compute))
	if err != nil {
		return w, err
	}
	return header.Weights{Graph: m.Graph, Stored: m.Stored}, nil
}

// appliedLoRAs returns the LoRAs of a model that was planned.
func appliedLoRAs(m planner.Model) (out []report.LoRA) {
	if h, ok := m.(*loraModel); ok {
		for _, l := range h.applied {
			out = append(out, report.LoRA{Name: l.Name, ID: l.ID, Mode: string(l.Mode), Strength: l.Strength, Layers: uint32(l.Layers), NotApplied: l.Notes})
		}
	}
	return out
}
