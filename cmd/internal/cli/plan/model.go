// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plan

import (
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/graph/wire"
	"github.com/distorch/distorch/model/naming"
	"github.com/distorch/distorch/placement/blocktable"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/header"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// findPlanModel returns a checkpoint of this machine, or else a published model by its name or the name of its file.
func findPlanModel(cmd *cobra.Command, ref string) (planner.Model, error) {
	info, err := os.Stat(ref)
	if err == nil && info.Mode().IsRegular() {
		return openHeader(ref)
	}
	published, _, unknown := planner.LookupModel(ref)
	isFileName := checkpoint.Stem(ref) != ref
	if unknown == nil {
		if isFileName {
			fmt.Fprintf(cmd.ErrOrStderr(), "distorch: no file %s here: this is a plan for the published model %s\n", output.Clean(ref), published.Usual().Published)
		}
		return published, nil
	}
	if _, _, err := planner.LookupModel(header.ShortName(ref)); err == nil {
		return nil, cmdutil.UsageError(fmt.Errorf("--model %s: no such file here; --model %s plans for the published one", ref, header.ShortName(ref)))
	}
	if err == nil || strings.ContainsAny(ref, `/\`) || isFileName {
		return nil, cmdutil.UsageError(fmt.Errorf("--model %s: no such file here; a published model is one of %s", ref, output.Or(blocktable.Names())))
	}
	return nil, cmdutil.UsageError(fmt.Errorf("--model %s: no such file here, and %w", ref, unknown))
}

// openHeader reads a checkpoint of this machine. A valid file of an unsupported model gives ExitInfeasible.
func openHeader(path string) (*header.Model, error) {
	f, err := deployspec.OpenCheckpoint(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	m, err := header.FromFile(f, reconcile.Tables)
	if errors.Is(err, arch.ErrNotSupported) {
		return nil, cmdutil.InfeasibleError(err)
	}
	if err == nil {
		m.GPUTables = reconcile.GPUTables
	}
	return m, err
}

// liveModel is a checkpoint that nodes hold, by its name, its id or the beginning of it; nil when none has it.
func liveModel(cmd *cobra.Command, o *cmdutil.Client, ref string) (*header.Model, error) {
	all, err := cmdutil.Call(cmd.Context(), o, "list models", o.Control.ListModels, &pb.ListModelsRequest{LookFor: naming.Printable(ref)})
	if err != nil {
		return nil, err
	}
	known := wire.Named(all.Models)
	found := naming.Find(known, ref)
	if len(found) > 1 {
		return nil, cmdutil.UsageError(fmt.Errorf("model %q is the name of %d different files: %s", ref, len(found), naming.Disambiguate(known, found, ref)))
	}
	var id string
	for _, m := range all.Models {
		r := m.GetRecord()
		if len(found) == 1 && found[0].ID == r.GetId() || len(found) == 0 && deployspec.IDPrefix.MatchString(ref) && strings.HasPrefix(r.GetId(), ref) {
			if id != "" {
				return nil, cmdutil.UsageError(fmt.Errorf("model %s: the ids of several checkpoints start with these digits; give more digits", ref))
			}
			id = r.GetId()
		}
	}
	if id == "" {
		return nil, nil
	}
	all, err = cmdutil.Call(cmd.Context(), o, "list models", o.Control.ListModels, &pb.ListModelsRequest{GraphOf: id})
	if err != nil {
		return nil, err
	}
	for _, m := range all.Models {
		if m.GetRecord().GetId() == id {
			held, err := coordinator.PlannerModel(m.GetRecord())
			if err != nil {
				return nil, cmdutil.InfeasibleError(err)
			}
			return held, nil
		}
	}
	return nil, cmdutil.NotFoundError(fmt.Errorf("model %s was removed meanwhile", ref))
}
