// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampler

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/distorch/distorch/model/compare"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Checking selects the steps that are computed a second time, and the deployment for that.
type Checking struct {
	Every      int    // interval in steps
	Deployment string // that computes them as well: the same model placed otherwise
	Uncoded    string // a further deployment, without state bits; empty: none
}

// Check is the result of computing a step twice: A are the predictions of
// the deployment, B those of the other, of all branches together.
type Check struct {
	Step int // from 1
	compare.Result
	Took    time.Duration   // of the second computation
	Uncoded *compare.Result // with Checking.Uncoded as B; nil without it
}

// withCheck wraps predict so that the other deployment also computes the selected
// steps. end ends the other run.
func (s *session) withCheck(ctx context.Context, result *Result) (predict sampling.Predict, end func() error, err error) {
	c := s.request.Check
	if c == nil {
		return s.predict, func() error { return nil }, nil
	}
	var other, uncoded *session
	endBoth := func() error { return errors.Join(other.endCheck(ctx), uncoded.endCheck(ctx)) }
	if other, err = s.beginCheck(ctx, c.Deployment); err == nil && c.Uncoded != "" {
		uncoded, err = s.beginCheck(ctx, c.Uncoded)
	}
	if err != nil {
		_ = endBoth() // the first error says more
		return nil, nil, fmt.Errorf("check: %w", err)
	}
	return func(ctx context.Context, step int, sigma float32, x []float32) ([]float32, []float32, error) {
		cond, uncond, err := s.predict(ctx, step, sigma, x)
		if err != nil || (step+1)%c.Every != 0 {
			return cond, uncond, err
		}
		began := time.Now()
		check, err := other.compare(ctx, step, sigma, x, cond, uncond)
		if err == nil && uncoded != nil {
			var plain Check
			plain, err = uncoded.compare(ctx, step, sigma, x, cond, uncond)
			check.Uncoded = &plain.Result
		}
		if err != nil {
			return nil, nil, fmt.Errorf("check of step %d: %w", step+1, err)
		}
		check.Step = step + 1
		result.Checks = append(result.Checks, check)
		s.checking = time.Since(began)
		return cond, uncond, nil
	}, endBoth, nil
}

// beginCheck begins the same run on another deployment. The caller must call endCheck, also after an error.
func (s *session) beginCheck(ctx context.Context, deployment string) (*session, error) {
	r := s.request
	r.Deployment = deployment
	other, err := begin(ctx, s.endpoint, r, s.levels)
	if err != nil {
		return nil, err
	}
	return other, other.condition(ctx)
}

// endCheck ends a run of beginCheck. s may be nil.
func (s *session) endCheck(ctx context.Context) error {
	if s == nil {
		return nil
	}
	if _, err := s.end(ctx); err != nil {
		return fmt.Errorf("check: %w", err)
	}
	return nil
}

// compare computes a step and compares it with the given predictions.
func (s *session) compare(ctx context.Context, step int, sigma float32, x, cond, uncond []float32) (Check, error) {
	began := time.Now()
	ownCond, ownUncond, err := s.predict(ctx, step, sigma, x)
	if err != nil {
		return Check{}, err
	}
	took := time.Since(began)
	shape := append(tensor.Shape{int64(len(s.branches))}, s.request.Shape()[1:]...)
	if len(s.request.Shapes()) > 1 {
		shape = tensor.Shape{int64(len(s.branches)), int64(len(x))}
	}
	side := func(parts ...[]float32) compare.Tensor {
		return compare.FromFloat32s("prediction", shape, slices.Concat(parts...))
	}
	r, err := compare.Tensors(side(cond, uncond), side(ownCond, ownUncond))
	return Check{Result: r, Took: took}, err
}

// SingleClass is the numerics class of a plan that has one, "" otherwise. Two
// plans of one class give bit-identical output.
func SingleClass(p *pb.Plan) string {
	class := ""
	for _, st := range p.GetStages() {
		if class == "" {
			class = st.GetNumericsClass()
		}
		if st.GetNumericsClass() != class || class == "" {
			return ""
		}
	}
	return class
}
