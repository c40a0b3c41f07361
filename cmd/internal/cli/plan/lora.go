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
	"github.com/distorch/distorch/internal/home"
	"github.com/distorch/distorch/internal/planner"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph/wire"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement/report"
	"github.com/distorch/distorch/placement/whatif"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// completeModels returns the models of a spec, each with its LoRAs: the first one, and the second one of a pair.
func completeModels(cmd *cobra.Command, first planner.Model, spec *pb.DeploymentSpec) ([]planner.Model, error) {
	if spec.GetWith() == "" {
		m, err := addLoRAs(first, spec.GetLoras())
		return []planner.Model{m}, err
	}
	params := asHeader(first).params
	if params == nil || params.Traits().Experts == nil {
		return nil, cmdutil.UsageError(fmt.Errorf("model %s is not one of a pair: remove --with", spec.GetModel()))
	}
	experts, models := params.Traits().Experts, []planner.Model{first, first}
	var err error
	if !strings.EqualFold(spec.GetWith(), experts.Words[1]) {
		if models[1], err = findPlanModel(cmd, spec.GetWith()); err != nil {
			return nil, err
		}
	}
	if other := asHeader(models[1]).params; other.Arch() != params.Arch() {
		return nil, cmdutil.UsageError(fmt.Errorf("--with %s: it is a %s model and --model a %s model; name the other half of the pair", spec.GetWith(), other.Arch(), params.Arch()))
	}
	var names []string
	for _, l := range spec.GetLoras() {
		names = append(names, l.GetName())
	}
	for i := range models {
		own := slices.DeleteFunc(slices.Clone(spec.GetLoras()), func(l *pb.LoRA) bool { return experts.Meant(l.GetName(), names) == 1-i })
		if models[i], err = addLoRAs(models[i], own); err != nil {
			return nil, err
		}
	}
	return models, nil
}

// asHeader returns a copy of a model as a header. A published model gets the header that its bf16 file would have.
func asHeader(m planner.Model) *headerModel {
	if h, ok := m.(*headerModel); ok {
		return new(*h)
	}
	p, _ := m.(*planner.Published)
	params := p.Params()
	h := &headerModel{
		path: p.Spelling, published: p, params: params, graph: params.Build(arch.Options{}), heads: int(params.Traits().Heads), stored: map[string]tensor.DType{},
	}
	for name := range h.graph.Weights() {
		h.stored[name] = tensor.BF16
	}
	return h
}

// addLoRAs returns a model with LoRAs, whose files must be on this machine.
func addLoRAs(m planner.Model, loras []*pb.LoRA) (planner.Model, error) {
	if len(loras) == 0 {
		return m, nil
	}
	h := asHeader(m)
	h.loraFiles = map[string]*reconcile.Model{}
	for _, l := range loras {
		id, file, err := readLoRAHeader(home.Expand(l.GetName()))
		if err != nil {
			return nil, fmt.Errorf("--lora %s: %w", l.GetName(), err)
		}
		h.loraFiles[id] = &reconcile.Model{LoRA: file}
		h.loras = append(h.loras, reconcile.LoRA{ID: id, Name: shortName(l.GetName()), Mode: lora.Mode(l.GetMode()), Strength: l.GetStrength()})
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

// withLoRAs returns the graph and the weights' dtypes in the format of t, with the model's LoRAs applied.
func (h *headerModel) withLoRAs(t whatif.Tables) (*reconcile.Model, error) {
	stored, _, err := planner.ConvertStored(h.graph, h.stored, t.Stored)
	m := &reconcile.Model{Name: shortName(h.path), Graph: h.graph, Stored: stored}
	if err != nil || len(h.loras) == 0 {
		return m, err
	}
	if h.params == nil {
		return nil, errors.New("this build does not know the model, so it cannot count LoRAs; install a newer distorch")
	}
	m.Arch = h.params.Arch()
	if m.Params, err = arch.HyperParameters(h.params); err != nil {
		return nil, err
	}
	m, h.applied, _, err = reconcile.WithLoRAs(m, func(id string) *reconcile.Model { return h.loraFiles[id] }, h.loras, string(t.DType))
	return m, err
}

// appliedLoRAs returns the LoRAs of a model that was planned.
func appliedLoRAs(m planner.Model) (out []report.LoRA) {
	if h, ok := m.(*headerModel); ok {
		for _, l := range h.applied {
			out = append(out, report.LoRA{Name: l.Name, ID: l.ID, Mode: string(l.Mode), Strength: l.Strength, Layers: uint32(l.Layers), NotApplied: l.Notes})
		}
	}
	return out
}
