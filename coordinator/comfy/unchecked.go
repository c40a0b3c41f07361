// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"bytes"
	"context"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy/internal/validate"
	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/internal/base/plaintext"
)

// noWorkerYet is the type of the refusal of a prompt that may be valid. Its status is 503.
const noWorkerYet = batch.CodeNoWorker

// NoClusterChoice is the only entry in the menus of a node pack that cannot list the cluster's models.
const NoClusterChoice = "(no cluster)"

// errNoWorkerYet is the same refusal for a batch.
var errNoWorkerYet = errors.New("the batch cannot be checked yet")

// describeUndescribed returns why node classes may be unknown, or "" if all are known.
func (s *Server) describeUndescribed() string {
	switch names, isAnyKnown := s.cfg.Backend.Undescribed(); {
	case len(names) > 0:
		return "worker " + plaintext.List(names, 5) + " has never answered; start its ComfyUI, or remove it with `distorch comfy remove`"
	case !isAnyKnown:
		return (&NoWorkerError{}).Error()
	}
	return ""
}

// qualifyLack returns the refusal of a prompt whose class or file no known worker has. That is lack itself,
// unless another worker may have it.
func (s *Server) qualifyLack(lack *refusal) *refusal {
	why := s.describeUndescribed()
	if why == "" && lack.Nodes != nil && bytes.Contains(lack.Nodes.JSON(), encode(NoClusterChoice)) {
		why = "no worker's node pack is connected to the cluster; `distorch comfy list` shows why"
	}
	if why == "" {
		return lack
	}
	return &refusal{Kind: noWorkerYet, Message: "The prompt cannot be checked yet", Details: why + ". So far: " + describeRefusal(lack)}
}

// describeRefusal returns the text of a refusal.
func describeRefusal(r *refusal) string { return strings.TrimSpace(r.Message + " " + r.Details) }

// checkLate validates a waiting prompt that was accepted before any worker was known. It returns an error while
// the prompt must wait for a worker with its classes and files. An invalid prompt fails when its turn comes.
func (s *Server) checkLate(ctx context.Context, e *entry) (*Prompt, error) {
	b := *e.body.Load()
	if _, isAnyKnown := s.cfg.Backend.Undescribed(); !isAnyKnown {
		return nil, &NoWorkerError{}
	}
	c, refused, err := s.validate(ctx, newFileFinder(s.cfg.Backend), b.prompt.Graph, b.prompt.Targets)
	if c != nil && len(c.NodeErrors.Members()) > 0 { // the client has not seen node_errors, so no output may be dropped
		refused = &refusal{Kind: "prompt_outputs_failed_validation", Message: "Prompt outputs failed validation", Details: string(c.NodeErrors.JSON()), Nodes: c.NodeErrors}
	}
	p := *b.prompt
	switch {
	case ctx.Err() != nil:
		return nil, context.Cause(ctx)
	case err != nil:
		b.failure = &PromptError{Type: "invalid_prompt", Message: err.Error()}
	case refused != nil && refused.IsLack():
		return nil, fmt.Errorf("no worker accepts it: %s", plaintext.Truncate(describeRefusal(refused), 500, "…"))
	case refused != nil:
		b.failure = &PromptError{Type: refused.Kind, Message: describeRefusal(refused)}
	default:
		p.setChecked(c)
	}
	p.IsUnchecked, b.prompt = false, &p
	e.body.Store(&b)
	return &p, nil
}

// validate checks a graph as ComfyUI does. targets is its partial_execution_targets, or nil.
func (s *Server) validate(ctx context.Context, files *fileFinder, graph, targets jsontext.Value) (*validate.Checked, *refusal, error) {
	want, err := validate.Wanted(targets)
	if err != nil {
		return nil, nil, err
	}
	c, refused, err := newValidator(ctx, files, &s.cat).Check(graph, want)
	if c != nil {
		files.locateChoices(ctx, c.Choices)
	}
	return c, refused, err
}

// setChecked fills in the results of the prompt's validation.
func (p *Prompt) setChecked(c *validate.Checked) {
	p.Graph, p.Classes, p.Choices, p.Outputs, p.Assigned = []byte(c.Graph), c.Classes, c.Choices, c.Outputs, AssignedWorkers([]byte(c.Graph))
}
