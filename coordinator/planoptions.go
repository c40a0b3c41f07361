// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"encoding/json"
	"fmt"

	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// askPlanner applies a request's options to a proposal, and returns the proposal to report. Only the first model of a
// pair gets a verdict and a chart.
//
// Explanations and changes take many searches, so they run for one caller at a time. All searches end when their
// caller leaves.
func (pr *proposer) askPlanner(ctx context.Context, req *pb.PlanRequest, p *reconcile.Proposal, first bool) (*reconcile.Proposal, error) {
	o := req.GetOptions()
	if req.GetExplain() || len(o.GetChanges()) > 0 {
		pr.explaining.Lock()
		defer pr.explaining.Unlock()
		if ctx.Err() != nil {
			return nil, context.Cause(ctx)
		}
	}
	if o == nil {
		if req.GetExplain() {
			return p, p.Explain()
		}
		return p, nil
	}
	deployed := req.GetSpec().GetName() != ""
	p, err := p.Ask(planner.Options{
		Limits:  planner.Limits{MaxNodes: int(o.GetMaxNodes()), MaxPipelines: int(o.GetMaxPipelines()), MaxDegree: int(o.GetMaxDegree())},
		Changes: o.GetChanges(), Steps: int(o.GetSteps()),
		DefaultWorkload: o.GetDefaultWorkload(), ExactWorkload: deployed, DefaultObjective: req.GetSpec().GetObjective() == "", ReportUsual: o.GetReportUsual(),
		Verdict: first && !o.GetChart(), Explain: req.GetExplain(), Chart: first && o.GetChart(),
		Canceled: ctx.Err,
	}, placement.DType(o.GetStored()))
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	if err != nil {
		return nil, &InvalidError{err}
	}
	return p, nil
}

// addReport adds a proposal's report to a response. If the model does not fit, it adds the rows of the changes.
func addReport(out *pb.PlanResponse, p *reconcile.Proposal) (err error) {
	r := p.Answer
	if r == nil {
		r = &planner.Report{Plan: p.Report}
	}
	switch {
	case r.Plan != nil:
		r.Plan.Numerics, out.Chart = out.Plan.Numerics, r.Chart
		out.Report, err = json.Marshal(r)
	case len(r.WhatIf) > 0:
		out.WhatIf, err = json.Marshal(r)
	}
	if err != nil {
		return fmt.Errorf("encode plan: %w", err)
	}
	return nil
}
