// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"errors"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestLeaving(t *testing.T) {
	lost := errors.New("no coordinator answers")
	moves, stays := []*pb.Staying{{Deployment: "flux"}}, []*pb.Staying{{Deployment: "flux", Reason: "fits nowhere else"}}
	for _, c := range []struct {
		name           string
		staying        []*pb.Staying
		errs           []error // of the questions, one after another
		empty, running bool
		over           bool // after the last one
	}{
		{name: "nothing is here", errs: []error{nil}, empty: true, over: true},
		{name: "nothing is here and nobody answers", errs: []error{lost}, empty: true, over: true},
		{name: "it moves", staying: moves, errs: []error{nil, nil, nil, nil}},
		{name: "it fits nowhere else", staying: stays, errs: []error{nil}, over: true},
		{name: "it fits nowhere else and a picture is made", staying: stays, errs: []error{nil, nil, nil, nil}, running: true},
		{name: "one question is lost", errs: []error{lost}},
		{name: "questions are lost now and then", staying: moves, errs: []error{lost, lost, nil, lost, lost}},
		{name: "nobody answers", errs: []error{lost, lost, lost}, over: true},
		{name: "nobody answers and a picture is made", errs: []error{lost, lost, lost, lost}, running: true},
	} {
		var l drainState
		over := false
		for i, err := range c.errs {
			if over {
				t.Errorf("%s: over after %d questions", c.name, i)
			}
			staying := c.staying
			if err != nil {
				staying = nil
			}
			over = l.isDone(staying, err, c.empty, c.running)
		}
		if over != c.over {
			t.Errorf("%s: over is %v", c.name, over)
		}
	}
}
