// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package advisor

import (
	"cmp"
	"errors"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/header"
	"github.com/distorch/distorch/placement/planner/streamplan"
)

// prepareStream replaces the model of the inputs by its causal variant, with the defaults of a stream.
func (a Advisor) prepareStream(q *Question, in *inputs) error {
	if q.Guidance != nil && *q.Guidance {
		return errors.New("a stream cannot use guidance; choose CFG 1")
	}
	m, _, err := header.AsCausal(in.model.Model, a.Tables)
	if err != nil {
		return err
	}
	in.model, in.decoder = newCachedModel(m), newCachedModel(streamplan.PublishedDecoder(m.Params, a.Tables))
	in.model.usual.Workload = "" // it may be the plain model's
	q.Steps, q.Guidance = cmp.Or(q.Steps, streamplan.DefaultSteps), new(false)
	return nil
}

// answerStream forecasts a stream. The answer is the same for every stage.
func answerStream(s *scenario, out *Answer) (err error) {
	source := streamplan.Offline{Model: s.model, Decoder: s.decoder, Tables: s.tables, Cluster: s.hardware.Cluster, Budget: s.budget}
	out.Stream, err = source.Compare(s.q.Steps, false)
	switch {
	case placement.IsInfeasible(err):
		out.Headline = "The stream does not fit on these machines."
		out.Troubles = append(out.Troubles, Trouble{"error", capitalise(err.Error()) + ".", "Choose a smaller window or size, or add a GPU with more memory."})
	case err != nil:
		return err
	default:
		out.Fits, out.Headline = true, "It streams at about "+out.Stream.Ordinary.Verdict()
	}
	return nil
}
