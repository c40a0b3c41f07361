// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deploy"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/model/compare"
	"github.com/distorch/distorch/model/quality"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// errNotIdentical reports that a plan's output is not bit-identical although its
// numerics class guarantees that.
var errNotIdentical = errors.New("the results differ although they must be identical")

// checkView is the result of --check-every.
type checkView struct {
	Every int `json:"every"`
	nodename.On
	Device    string            `json:"device"`
	Class     string            `json:"numerics_class"` // of the device
	Promised  bool              `json:"equal_bits_promised"`
	EqualBits bool              `json:"equal_bits"`
	Steps     []checkedStepView `json:"steps"`
}

// checkedStepView is the result of one step. A is the deployment and B the reference.
type checkedStepView struct {
	Step int     `json:"step"`
	Took float64 `json:"one_device_seconds"`
	compare.Result
	// Uncoded compares the deployment with one device without state bits. It is nil if that was not computed.
	Uncoded *compare.Result `json:"uncoded,omitempty"`
}

// referenceDeployment is the deployment of a model on one device, for checks.
type referenceDeployment struct {
	spec    *pb.DeploymentSpec
	plan    *pb.Plan
	end     func() error
	uncoded string // name of a second reference without state bits, which end also removes; empty: none
}

// checking returns the sampler's settings for checks against the reference.
func (r *referenceDeployment) checking(every int) *sampler.Checking {
	return &sampler.Checking{Every: every, Deployment: r.spec.Name, Uncoded: r.uncoded}
}

// deployReference deploys the reference for --check-every. A deployment with state bits gets a second one
// without them, if that fits too. The caller must call end.
func deployReference(ctx context.Context, o *cmdutil.Client, d *pb.DeploymentStatus, r sampler.Request, progress *output.Progress) (*referenceDeployment, error) {
	one, err := deployOnOneDevice(ctx, o, d, r, progress)
	if err != nil || d.GetSpec().GetStateBits() == 0 {
		return one, err
	}
	plain := proto.CloneOf(d)
	plain.Spec.StateBits = 0
	for _, s := range plain.GetPlan().GetStages() { // The reference should differ only in the coding.
		s.NumericsClass = strings.TrimSuffix(s.NumericsClass, placement.StateClass(int(d.Spec.StateBits)))
	}
	uncoded, err := deployOnOneDevice(ctx, o, plain, r, progress)
	if cmdutil.ExitCode(err) == cmdutil.ExitInfeasible {
		progress.Line("check: a second reference without state bits does not fit, so their effect is not measured; `distorch run --compare` shows it")
		return one, nil
	}
	if err != nil {
		return nil, errors.Join(err, one.end())
	}
	end := func() error { return errors.Join(one.end(), uncoded.end()) }
	return &referenceDeployment{spec: one.spec, plan: one.plan, end: end, uncoded: uncoded.spec.Name}, nil
}

// deployOnOneDevice deploys the model again on a single device, for this request's size.
// It prefers a device of the same numerics class, then a node outside the deployment, then the
// fastest. The caller must call end. If no device fits, the error has each node's reason.
func deployOnOneDevice(ctx context.Context, o *cmdutil.Client, d *pb.DeploymentStatus, r sampler.Request, progress *output.Progress) (_ *referenceDeployment, err error) {
	spec, plan, err := placeReference(ctx, o, d, r)
	if err != nil {
		return nil, err
	}
	where := plan.Stages[0]
	progress.Line("check: loading %s on %s/%s as a single-device reference", output.Clean(plan.GetModelName()), output.Clean(where.GetNodeName()), output.Clean(where.GetDevice()))
	if spec, _, err = deploy.Submit(ctx, o, &pb.DeployRequest{Spec: spec}); err != nil {
		return nil, fmt.Errorf("check: %w", err)
	}
	end := func() error {
		// Also when ctx has ended.
		end, cancel := context.WithTimeout(context.WithoutCancel(ctx), o.Timeout)
		defer cancel()
		_, err := o.Control.Undeploy(end, &pb.UndeployRequest{Name: spec.Name})
		if err != nil {
			return fmt.Errorf("check: %w; `distorch undeploy %s` frees its memory", cmdutil.FromRPC("", err), spec.Name)
		}
		return nil
	}
	ready, err := deploy.WaitReady(ctx, o, spec, progress)
	if err == nil && len(ready.GetPlan().GetStages()) != 1 {
		err = fmt.Errorf("deployment %s was placed over %d stages meanwhile", spec.Name, len(ready.GetPlan().GetStages()))
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("check: %w", err), end())
	}
	return &referenceDeployment{spec: spec, plan: ready.Plan, end: end}, nil
}

// placeReference asks for a plan on each node and takes the best.
func placeReference(ctx context.Context, o *cmdutil.Client, d *pb.DeploymentStatus, r sampler.Request) (*pb.DeploymentSpec, *pb.Plan, error) {
	nodes, err := cmdutil.Call(ctx, o, "", o.Control.ListNodes, &pb.ListNodesRequest{})
	if err != nil {
		return nil, nil, err
	}
	blocks := uint32(0)
	takes := map[string]bool{}
	for _, st := range d.GetPlan().GetStages() {
		if st.Pipeline == 0 { // the others have them too
			blocks += st.Blocks
		}
		takes[st.Node] = true
	}
	class := sampler.SingleClass(d.GetPlan())
	type place struct {
		spec    *pb.DeploymentSpec
		plan    *pb.Plan
		another int // 0: of the same class
		takes   int // 0: no part in the deployment
	}
	size := r.Dims()
	maps.DeleteFunc(size, func(word string, _ int64) bool { return r.Model.Choice(word) })
	var places []place
	var reasons []string
	name := checkName(d.GetSpec().GetName())
	for _, n := range nodes.Nodes {
		spec := proto.CloneOf(d.GetSpec())
		spec.First = "" // one model alone
		spec.Objective = string(placement.ObjectiveLatency)
		spec.Name, spec.Id, spec.Generation = name, "", 0
		spec.Workload = &pb.Workload{Dims: size, InFlight: d.GetSpec().GetWorkload().GetInFlight()}
		spec.Allocation, spec.Compat, spec.VirtualVramBytes, spec.Fit = "", "", 0, ""
		spec.Pins = []*pb.Pin{{Node: n.GetRecord().GetId(), Blocks: blocks}}
		p, why := planSingleDevice(ctx, o, spec)
		if ctx.Err() != nil {
			return nil, nil, context.Cause(ctx)
		}
		if why != nil {
			reasons = append(reasons, fmt.Sprintf("%s: %s", n.GetRecord().GetName(), output.Clean(why.Error())))
			continue
		}
		if a, b := p.GetContent(), d.GetPlan().GetContent(); a != "" && b != "" && a != b {
			reasons = append(reasons, fmt.Sprintf("%s: its copy of %s has different content (`distorch models verify`)", n.GetRecord().GetName(), d.GetPlan().GetModelName()))
			continue
		}
		candidate := place{spec: spec, plan: p}
		if p.Stages[0].NumericsClass != class {
			candidate.another = 1
		}
		if takes[p.Stages[0].Node] {
			candidate.takes = 1
		}
		places = append(places, candidate)
	}
	if len(places) == 0 {
		return nil, nil, cmdutil.InfeasibleError(fmt.Errorf("--check-every: no device can compute %s alone: %s; remove --check-every, or free some memory", d.GetSpec().GetModelName(), strings.Join(reasons, "; ")))
	}
	best := slices.MinFunc(places, func(a, b place) int {
		return cmp.Or(cmp.Compare(a.another, b.another), cmp.Compare(a.takes, b.takes),
			cmp.Compare(a.plan.GetForecast().GetStepSeconds(), b.plan.GetForecast().GetStepSeconds()))
	})
	return best.spec, best.plan, nil
}

// planSingleDevice is the plan of a deployment that may use one device; the error says
// why there is none.
func planSingleDevice(ctx context.Context, o *cmdutil.Client, spec *pb.DeploymentSpec) (*pb.Plan, error) {
	answer, err := cmdutil.Call(ctx, o, "", o.Control.Plan, &pb.PlanRequest{Spec: spec})
	if err != nil {
		return nil, err
	}
	p := answer.GetPlan()
	switch {
	case p.GetInfeasible() != "":
		return nil, errors.New(strings.TrimPrefix(p.Infeasible, "deployment "+spec.Name+": "))
	case len(p.GetStages()) != 1:
		return nil, fmt.Errorf("would take %d stages", len(p.GetStages()))
	}
	return p, nil
}

// maxCheckName keeps the name of a deployment for checks within what names may
// be.
const maxCheckName = 40

func checkName(deployment string) string {
	return fmt.Sprintf("check-%s-%s", deployment[:min(len(deployment), maxCheckName)], strings.ToLower(rand.Text()[:8]))
}

func newCheckView(every int, one *referenceDeployment, result *sampler.Result) *checkView {
	where := one.plan.Stages[0]
	v := &checkView{Every: every, On: nodename.Of(where.GetNodeName(), where.GetNode()), Device: where.GetDevice(), Class: where.GetNumericsClass(), EqualBits: true, Steps: []checkedStepView{}}
	v.Promised = v.Class != "" && sampler.SingleClass(result.Plan) == v.Class
	for _, c := range result.Checks {
		v.EqualBits = v.EqualBits && c.EqualBits
		v.Steps = append(v.Steps, checkedStepView{c.Step, cmdutil.Seconds(c.Took), c.Result, c.Uncoded})
	}
	return v
}

// measurement returns the checked steps for the dashboard.
func (v *checkView) measurement(deployment string) *quality.Measurement {
	m := &quality.Measurement{Source: quality.SourceRun, Subject: deployment, Reference: v.Node + "/" + v.Device + " alone", Guaranteed: v.Promised}
	for _, s := range v.Steps {
		m.Add(fmt.Sprint("step ", s.Step), &s.Step, s.Result)
	}
	return m
}

// write prints a row for each step and a line on all of them.
func (v *checkView) write(p *cmdutil.Printer) {
	if v == nil {
		return
	}
	rows := [][]string{}
	for _, s := range v.Steps {
		bits := "equal"
		if !s.EqualBits {
			bits = "differ"
		}
		rows = append(rows, []string{fmt.Sprint(s.Step), fmt.Sprint(s.Values), fmt.Sprint(s.Differing), cmdutil.FormatDeviation(s.MaxError), cmdutil.FormatDeviation(s.Relative), bits, output.Seconds(s.Took)})
	}
	if len(rows) > 0 {
		p.Table([]string{"CHECKED STEP", "VALUES", "DIFFERING", "MAX ERROR", "RELATIVE L2", "BITS", "ONE DEVICE TOOK"}, rows)
	}
	p.Line("%s", v.line())
	for _, s := range v.Steps {
		if u := s.Uncoded; u != nil {
			p.Line("check: step %d against one device without state bits: max error %s, relative L2 %s", s.Step, cmdutil.FormatDeviation(u.MaxError), cmdutil.FormatDeviation(u.Relative))
		}
	}
}

// line sums up all steps.
func (v *checkView) line() string {
	where := fmt.Sprintf("%s/%s (%s)", v.Node, v.Device, v.Class)
	if len(v.Steps) == 0 {
		return fmt.Sprintf("check: no step was checked; the image has fewer than the %d steps of --check-every", v.Every)
	}
	promise := "as its numerics class guarantees"
	if !v.Promised {
		promise = "although the numerics classes differ"
	}
	if v.EqualBits {
		return fmt.Sprintf("check: %d steps are identical on %s alone, %s", len(v.Steps), where, promise)
	}
	worst, differing := v.Steps[0], 0
	for _, s := range v.Steps {
		if !s.EqualBits {
			differing++
		}
		if s.NonFiniteMismatches > worst.NonFiniteMismatches || s.NonFiniteMismatches == worst.NonFiniteMismatches && s.Relative > worst.Relative {
			worst = s
		}
	}
	promise = "which its numerics class rules out"
	if !v.Promised {
		promise = "which is allowed because the plan has other numerics classes"
	}
	return fmt.Sprintf("check: %d of %d steps differ from %s alone, %s; at worst step %d: max error %s, relative L2 %s", differing, len(v.Steps), where, promise, worst.Step, cmdutil.FormatDeviation(worst.MaxError), cmdutil.FormatDeviation(worst.Relative))
}

// mismatchError returns the error for results that must be identical and are not.
// suspect describes doubtful model files, or is empty.
func (v *checkView) mismatchError(deployment, suspect string) error {
	if v == nil || v.EqualBits || !v.Promised {
		return nil
	}
	if suspect != "" {
		suspect = "suspect the file first: " + suspect + "; if the copies are identical, "
	}
	return fmt.Errorf("deployment %s: %w: the whole plan has the numerics class %s, as does %s/%s; %s`distorch verify` on golden cases finds the operation", deployment, errNotIdentical, v.Class, v.Node, v.Device, suspect)
}

// describeSuspectFiles says which copies of a plan's model, and that of the node that checked
// it, are known to differ or were never compared; empty where all are alike.
func describeSuspectFiles(ctx context.Context, o *cmdutil.Client, p *pb.Plan, checked string) string {
	answer, err := cmdutil.Call(ctx, o, "", o.Control.ListModels, &pb.ListModelsRequest{})
	if err != nil {
		return "" // the bits are the error
	}
	uses := []string{checked}
	for _, s := range p.GetStages() {
		uses = append(uses, s.GetNodeName())
	}
	for _, m := range answer.Models {
		if m.GetRecord().GetId() != p.GetModel() {
			continue
		}
		if m.Difference != "" {
			return m.Difference
		}
		var files []string
		for _, c := range m.Copies {
			if slices.Contains(uses, c.Node) && c.Content == "" {
				files = append(files, fmt.Sprintf("%s on %s", c.Path, c.Node))
			}
		}
		if len(files) > 0 {
			return fmt.Sprintf("%s was not compared with the other copies yet, which `distorch models verify %s` does", strings.Join(files, " and "), m.Record.Name)
		}
	}
	return ""
}
