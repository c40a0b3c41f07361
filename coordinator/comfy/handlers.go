// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
)

// ErrHandlersUnavailable means that a connected worker has failed to run its prompt handlers.
var ErrHandlersUnavailable = errors.New("cannot run the prompt handlers of node packs")

// HandlerRunner is the part of Backend that runs node packs' prompt handlers. ComfyUI calls those in POST /prompt,
// where they may change the request, and send the page the values for its next prompt.
type HandlerRunner interface {
	// RunHandlers runs the handlers on request, which is the body of p's POST /prompt. If p is invalid, it may have
	// only a Graph. If no handler has run, the result has no Packs. The error matches ErrHandlersUnavailable.
	RunHandlers(ctx context.Context, p *Prompt, request func() json.RawMessage) (Handled, error)
}

// Handled is the result of prompt handlers.
type Handled struct {
	Request  json.RawMessage `json:"request"`  // the changed body of POST /prompt
	Packs    []string        `json:"packs"`    // whose handlers have run
	Messages []Message       `json:"messages"` // that they have sent, in order
}

// applyHandlers runs the prompt handlers for a submission, and relays their messages. It returns the changed
// submission and the packs whose handlers have run, or no packs.
func (s *Server) applyHandlers(ctx context.Context, sub submission, p *Prompt) (submission, []string, error) {
	handled, err := s.cfg.Backend.RunHandlers(ctx, p, func() json.RawMessage {
		return []byte(sub.request.With("extra_data", sub.extra.Without(Secrets()...).JSON()).JSON())
	})
	if err != nil || len(handled.Packs) == 0 {
		return sub, nil, err
	}
	changed, err := readSubmission(handled.Request)
	if err == nil && (changed.prompt == nil || !changed.canonical && !s.cfg.acceptsAnyID) {
		err = errors.New("it has no prompt, or an invalid prompt_id")
	}
	if err != nil {
		return sub, nil, fmt.Errorf("a prompt handler of %v has returned an invalid request: %w", handled.Packs, err)
	}
	secrets := sub.extra.Filter(func(name string) bool { return slices.Contains(Secrets(), name) })
	changed.extra = changed.extra.Merge(secrets.Members()...)
	for _, m := range handled.Messages {
		if f := textFrame(m.Type, m.Data); sub.hasClient {
			s.hub.send(sub.client, f)
		} else {
			s.hub.broadcast(f)
		}
	}
	return changed, handled.Packs, nil
}
