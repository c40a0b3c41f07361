// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deploy"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/internal/base/home"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// runStrengths reads the flags of run and finds the deployment's LoRAs that they
// mean.
func runStrengths(cmd *cobra.Command, o *cmdutil.Client, spec *pb.DeploymentSpec, texts []string) (out []sampler.LoRA, err error) {
	for _, text := range texts {
		ref, s, err := deployspec.CutStrengths(text)
		if err != nil {
			return nil, err
		}
		if len(s) == 0 {
			return nil, cmdutil.UsageError(fmt.Errorf("--lora %s: the strength is missing or not a number; write NAME:STRENGTH, such as style:0.8, or NAME:FIRST:LAST", text))
		}
		l, err := deployedLoRA(cmd, o, spec, ref)
		if err != nil {
			return nil, err
		}
		if slices.ContainsFunc(out, func(other sampler.LoRA) bool { return other.ID == l.GetId() }) {
			return nil, cmdutil.UsageError(fmt.Errorf("--lora %s: %s already has a strength; give one for each LoRA", text, l.GetName()))
		}
		out = append(out, sampler.LoRA{Name: l.GetName(), ID: l.GetId(), First: s[0], Last: s[len(s)-1]})
	}
	return out, nil
}

func deployedLoRA(cmd *cobra.Command, o *cmdutil.Client, spec *pb.DeploymentSpec, ref string) (*pb.LoRA, error) {
	id := ""
	ref = home.Expand(ref)
	if info, err := os.Stat(ref); err == nil && info.Mode().IsRegular() {
		if id, err = deployspec.LoRAID(cmd, o, ref); err != nil {
			return nil, err
		}
	}
	var all []naming.Model
	for _, l := range spec.GetLoras() {
		all = append(all, naming.Model{ID: l.GetId(), Name: l.GetName()})
	}
	found := naming.Find(all, ref)
	for _, l := range spec.GetLoras() {
		named := len(found) == 1 && found[0].ID == l.GetId()
		if id == l.GetId() || id == "" && (named || deployspec.IDPrefix.MatchString(ref) && strings.HasPrefix(l.GetId(), ref)) {
			return l, nil
		}
	}
	return nil, cmdutil.UsageError(fmt.Errorf("deployment %s has no LoRA %s%s; to add it, run: %s", spec.GetName(), ref, listLoRAs(spec.GetLoras()), deployCommand(spec, ref)))
}

// listLoRAs lists what a deployment has, in brackets.
func listLoRAs(all []*pb.LoRA) string {
	var names []string
	for _, l := range all {
		names = append(names, l.GetName())
	}
	if len(names) == 0 {
		return ""
	}
	return " (it has " + strings.Join(names, ", ") + ")"
}

// deployCommand returns the command that creates a deployment, with the additional LoRA ref unless
// that is empty.
func deployCommand(spec *pb.DeploymentSpec, ref string) string {
	var b strings.Builder
	fmt.Fprintf(&b, "distorch deploy %s --model %s", spec.GetName(), spec.GetModelName())
	if spec.GetWith() != "" {
		fmt.Fprintf(&b, " --with %s", spec.GetWith())
	}
	for _, f := range deploy.FlagsOf(spec) {
		if strings.ContainsAny(f[1], " ;*#()&|<>$") {
			f[1] = "'" + f[1] + "'"
		}
		b.WriteString(strings.TrimSuffix(" --"+f[0]+" "+f[1], " "))
	}
	mode := ""
	for _, l := range spec.GetLoras() {
		name, expert := arch.CutExpert(l.GetName())
		fmt.Fprintf(&b, " --lora %s:%g%s", name, l.GetStrength(), expert)
		mode = l.GetMode()
	}
	if ref != "" {
		fmt.Fprintf(&b, " --lora %s", ref)
	}
	if mode != "" && mode != string(lora.Add) {
		fmt.Fprintf(&b, " --lora-mode %s", mode)
	}
	return output.Clean(b.String())
}
